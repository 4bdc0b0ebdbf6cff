use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::show_change;
use crate::context::Context;
use crate::error::CliError;
use crate::output::show_list;
use crate::password;

const ADD_EXAMPLES: &str = "\
Examples:
  kvctl user add root --role root
  kvctl user add alice --new-password-file alice.txt --role app
  kvctl user add backup --no-password

JSON keys: name.";

/// `kvctl user ...`
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user
    #[command(after_help = ADD_EXAMPLES)]
    Add {
        #[command(flatten)]
        user: PasswordArgs,
        /// Set no password, so that the user can only log in with a client certificate whose common name is
        /// NAME
        #[arg(long, conflicts_with = "new_password_file")]
        no_password: bool,
        /// Grant this role; can be repeated
        #[arg(long)]
        role: Vec<String>,
    },
    /// Change a user's password, which invalidates their tokens
    #[command(after_help = "Example:\n  kvctl --user root user passwd alice\n\nJSON keys: name.")]
    Passwd(PasswordArgs),
    /// Delete a user
    #[command(after_help = "Example:\n  kvctl user delete alice\n\nJSON keys: name.")]
    Delete { name: String },
    /// List a user's roles
    #[command(after_help = "Example:\n  kvctl user get alice\n\nJSON keys: role.")]
    Get { name: String },
    /// List all users
    #[command(after_help = "Example:\n  kvctl user list\n\nJSON keys: name.")]
    List,
    /// Grant a role to a user
    #[command(after_help = "Example:\n  kvctl user grant-role alice app\n\nJSON keys: name.")]
    GrantRole { name: String, role: String },
    /// Revoke a role from a user
    #[command(after_help = "Example:\n  kvctl user revoke-role alice app\n\nJSON keys: name.")]
    RevokeRole { name: String, role: String },
}

#[derive(Debug, Args)]
pub struct PasswordArgs {
    name: String,
    /// Read the new password from the first line of this file [default: a prompt, or stdin if it is not a
    /// terminal]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

impl UserCommand {
    pub fn writes(&self) -> bool {
        !matches!(self, UserCommand::Get { .. } | UserCommand::List)
    }

    /// Returns the password that the command sets. May block at a prompt.
    pub fn read_new_password(&self) -> Result<Option<String>, CliError> {
        match self {
            UserCommand::Add { no_password, .. } if *no_password => Ok(None),
            UserCommand::Add { user, .. } | UserCommand::Passwd(user) => {
                password::read_new(&user.name, user.new_password_file.as_deref()).map(Some)
            }
            _ => Ok(None),
        }
    }
}

/// Runs one of the user commands. `password` is the result of [`UserCommand::read_new_password`].
pub async fn run(context: &Context, command: UserCommand, password: Option<&str>) -> Result<(), CliError> {
    let client = &context.client;
    match command {
        UserCommand::Add { user, role, .. } => {
            client.user_add(&user.name, password).await?;
            for (granted, next) in role.iter().enumerate() {
                let missing = role[granted..].join(", ");
                let done = format!(
                    "user {} is added, but `kvctl user grant-role` must still grant {missing}",
                    user.name
                );
                context.progress.set(&done);
                let result = client.user_grant_role(&user.name, next).await;
                result.map_err(|error| CliError::from(error).with_progress(&done))?;
            }
            show_change(context, "user", &user.name, "is added")
        }
        UserCommand::Passwd(user) => {
            let password = password.expect("passwd reads a password");
            client.user_change_password(&user.name, password).await?;
            show_change(context, "user", &user.name, "has a new password")
        }
        UserCommand::Delete { name } => {
            client.user_delete(&name).await?;
            show_change(context, "user", &name, "is deleted")
        }
        UserCommand::Get { name } => show_list(context, "ROLE", "role", client.user_get(&name).await?.roles),
        UserCommand::List => show_list(context, "USER", "name", client.user_list().await?.users),
        UserCommand::GrantRole { name, role } => {
            client.user_grant_role(&name, &role).await?;
            show_change(context, "user", &name, &format!("has the role {role}"))
        }
        UserCommand::RevokeRole { name, role } => {
            client.user_revoke_role(&name, &role).await?;
            show_change(context, "user", &name, &format!("no longer has the role {role}"))
        }
    }
}
