use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use nezha_api::etcd::{Permission, RangeRequest, permission};
use nezha_api::prefix_range;
use serde_json::json;

use super::show_change;
use crate::args::Format;
use crate::cmd::data::del::range::select;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{format_table, print, print_json_list, show_list};

const GET_EXAMPLES: &str = "\
Example:
  kvctl role get app

JSON keys: access, key, key_encoding, range_end (empty: one key; a zero byte: no limit), range_end_encoding.";

const PERMISSION_EXAMPLES: &str = "\
Examples:
  kvctl role grant-permission app readwrite app/ --prefix
  kvctl role grant-permission app read a c
  kvctl role revoke-permission app app/ --prefix

An empty KEY with --prefix selects all keys. JSON keys: name.";

/// `kvctl role ...`
#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Add a role with no permissions
    #[command(after_help = "Example:\n  kvctl role add app\n\nJSON keys: name.")]
    Add { name: String },
    /// Delete a role, and revoke it from all users
    #[command(after_help = "Example:\n  kvctl role delete app\n\nJSON keys: name.")]
    Delete { name: String },
    /// List a role's permissions
    #[command(after_help = GET_EXAMPLES)]
    Get { name: String },
    /// List all roles
    #[command(after_help = "Example:\n  kvctl role list\n\nJSON keys: name.")]
    List,
    /// Allow a role to read or write a key, a prefix or a range
    #[command(after_help = PERMISSION_EXAMPLES)]
    GrantPermission {
        role: String,
        #[arg(value_parser = ["read", "write", "readwrite"])]
        access: String,
        #[command(flatten)]
        keys: KeyArgs,
    },
    /// Revoke the permission that was granted for exactly these keys
    #[command(after_help = PERMISSION_EXAMPLES)]
    RevokePermission {
        role: String,
        #[command(flatten)]
        keys: KeyArgs,
    },
}

#[derive(Debug, Args)]
pub struct KeyArgs {
    key: String,
    /// Select all keys from KEY up to END, exclusive
    #[arg(value_parser = NonEmptyStringValueParser::new(), conflicts_with_all = ["prefix", "from_key"])]
    end: Option<String>,
    /// Select all keys that start with KEY
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    /// Select KEY and all keys after it
    #[arg(long)]
    from_key: bool,
}

impl KeyArgs {
    fn range(self, context: &Context) -> Result<RangeRequest, CliError> {
        let end = self.end.map(|end| context.key(&end)).transpose()?;
        let end = end.or(self.from_key.then(Vec::new));
        if self.key.is_empty() && !self.prefix && !self.from_key {
            return Err(CliError::Usage(
                "KEY is empty: add --prefix to select all keys".into(),
            ));
        }
        Ok(select(context.key(&self.key)?, self.prefix, end))
    }
}

impl RoleCommand {
    pub fn writes(&self) -> bool {
        !matches!(self, RoleCommand::Get { .. } | RoleCommand::List)
    }
}

/// Runs one of the role commands.
pub async fn run(context: &Context, command: RoleCommand) -> Result<(), CliError> {
    let client = &context.client;
    match command {
        RoleCommand::Add { name } => {
            client.role_add(&name).await?;
            show_change(context, "role", &name, "is added")
        }
        RoleCommand::Delete { name } => {
            client.role_delete(&name).await?;
            show_change(context, "role", &name, "is deleted")
        }
        RoleCommand::Get { name } => show_permissions(context, &client.role_get(&name).await?.perm),
        RoleCommand::List => show_list(context, "ROLE", "name", client.role_list().await?.roles),
        RoleCommand::GrantPermission { role, access, keys } => {
            let RangeRequest { key, range_end, .. } = keys.range(context)?;
            let access = permission::Type::from_str_name(&access.to_uppercase());
            let permission = Permission {
                perm_type: access.expect("clap has checked the name").into(),
                key,
                range_end,
            };
            client.role_grant_permission(&role, permission).await?;
            show_change(context, "role", &role, "has the permission")
        }
        RoleCommand::RevokePermission { role, keys } => {
            let RangeRequest { key, range_end, .. } = keys.range(context)?;
            client.role_revoke_permission(&role, key, range_end).await?;
            show_change(context, "role", &role, "no longer has the permission")
        }
    }
}

fn show_permissions(context: &Context, permissions: &[Permission]) -> Result<(), CliError> {
    let format = context.table_format();
    let encoding = context.encoding;
    let access = |granted: &Permission| granted.perm_type().as_str_name().to_lowercase();
    if matches!(format, Format::Json | Format::Jsonl) {
        let items = permissions.iter().map(|granted| {
            let (key, end) = (encoding.json(&granted.key), encoding.json(&granted.range_end));
            json!({
                "access": access(granted), "key": key.text, "key_encoding": key.encoding,
                "range_end": end.text, "range_end_encoding": end.encoding,
            })
        });
        return print_json_list(format, &Vec::from_iter(items));
    }
    let rows = permissions.iter().map(|granted| {
        let key = encoding.encode(&granted.key);
        let keys = match (&granted.key[..], &granted.range_end[..]) {
            (_, []) => format!("key {key}"),
            ([] | [0], [0]) => "all keys".to_owned(),
            (_, [0]) => format!("from {key}"),
            (start, end) if prefix_range(start).1 == end => format!("prefix {key}"),
            (_, end) => format!("range [{key}, {})", encoding.encode(end)),
        };
        vec![access(granted), keys]
    });
    print(format_table(format, &["ACCESS", "KEYS"], rows.collect()).as_bytes())
}
