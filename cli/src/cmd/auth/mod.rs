//! `kvctl auth`, `kvctl user` and `kvctl role`.

pub mod role;
pub mod user;

use clap::Subcommand;
use serde_json::json;

use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::show;

const SWITCH_EXAMPLES: &str = "\
Examples:
  kvctl user add root --role root && kvctl auth enable
  kvctl auth status
  kvctl --user root auth disable

JSON keys: enabled.";

/// `kvctl auth ...`
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Require all clients to authenticate; the user root must exist and have the role root
    #[command(after_help = SWITCH_EXAMPLES)]
    Enable,
    /// Give all clients full access; users and roles are kept
    #[command(after_help = SWITCH_EXAMPLES)]
    Disable,
    /// Show whether authentication is on
    #[command(after_help = SWITCH_EXAMPLES)]
    Status,
    /// Replace the token signing key, which makes all clients log in again
    #[command(after_help = "Example:\n  kvctl --user root auth rotate-key\n\nJSON keys: enabled.")]
    RotateKey,
    /// Show which roles allow a user to read or write a key; exit with 1 if none does
    #[command(after_help = "Example:\n  kvctl auth can alice write app/1\n\nJSON keys: roles, enabled.")]
    Can {
        #[arg(value_name = "USER")]
        name: String,
        #[arg(value_parser = ["read", "write"])]
        access: String,
        key: String,
    },
}

impl AuthCommand {
    pub fn writes(&self) -> bool {
        matches!(
            self,
            AuthCommand::Enable | AuthCommand::Disable | AuthCommand::RotateKey
        )
    }
}

/// Runs one of the auth commands.
pub async fn run(context: &Context, command: AuthCommand) -> Result<(), CliError> {
    let enabled = match command {
        AuthCommand::Enable => context.client.auth_enable().await.map(|_| true)?,
        AuthCommand::Disable => context.client.auth_disable().await.map(|_| false)?,
        AuthCommand::Status => context.client.auth_status().await?.enabled,
        AuthCommand::RotateKey => {
            context.client.auth_rotate_key().await?;
            let text = "replaced the key: all earlier tokens are invalid";
            return show(context, &json!({ "enabled": true }), text);
        }
        AuthCommand::Can { name, access, key } => return can(context, &name, &access, &key).await,
    };
    let text = format!("authentication is {}", if enabled { "on" } else { "off" });
    show(context, &json!({ "enabled": enabled }), &text)
}

async fn can(context: &Context, name: &str, access: &str, key: &str) -> Result<(), CliError> {
    let bytes = context.key(key)?;
    let key = context.encoding.encode(&bytes);
    let found = context.client.can(name, bytes.into(), access == "write").await?;
    let (roles, result) = match &found.roles[..] {
        [] => ("no role allows".into(), Err(Exit::ConditionNotMet)),
        [role] => (format!("role {role} allows"), Ok(())),
        roles => (format!("roles {} allow", roles.join(", ")), Ok(())),
    };
    let json = json!({ "roles": found.roles, "enabled": found.enabled });
    show(context, &json, &format!("{roles} {name} to {access} {key}"))?;
    if !found.enabled {
        nezha_support::errln!(
            "authentication is off: all clients have full access until `kvctl auth enable`"
        );
    }
    result.map_err(CliError::Reported)
}

/// Confirms the change of a user or a role.
fn show_change(context: &Context, kind: &str, name: &str, change: &str) -> Result<(), CliError> {
    let text = format!("{kind} {name} {change}");
    show(context, &json!({ "name": name }), &text)
}
