//! Login options and password input. No option takes the password itself, because `ps` would show it.

use std::io::{self, BufRead, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;
use nezha_client::{Credentials, text};

use crate::error::CliError;

/// Environment variable with the password of --user. Child processes do not inherit it.
pub const PASSWORD_VARIABLE: &str = "KVCTL_PASSWORD";

/// New passwords shorter than this trigger a warning.
const ADVISED_BYTES_MIN: usize = 8;

/// Options of the login.
#[derive(Debug, Args)]
#[command(next_help_heading = "Login options")]
pub struct LoginArgs {
    /// Log in as this user [default: the common name of --cert]
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(env = "KVCTL_USER", hide_env_values = true)]
    user: Option<String>,
    /// Read the password for --user from the first line of this file [default: KVCTL_PASSWORD, or else a
    /// prompt]
    #[arg(long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl LoginArgs {
    /// Returns the credentials of --user. May block at a prompt.
    pub fn credentials(&self) -> Result<Option<Credentials>, CliError> {
        let Some(name) = self.user.as_deref().filter(|name| !name.is_empty()) else {
            return match self.password_file {
                Some(_) => Err(CliError::Usage("--password-file needs --user".into())),
                None => Ok(None),
            };
        };
        read_credentials(
            name,
            self.password_file.as_deref(),
            "--password-file",
            PASSWORD_VARIABLE,
        )
        .map(Some)
    }
}

/// Reads the password of a user from the `file` of `option`, from `variable`, or from a prompt.
pub fn read_credentials(
    name: &str,
    file: Option<&Path>,
    option: &str,
    variable: &str,
) -> Result<Credentials, CliError> {
    let sources = &format!("{option} or {variable}");
    check_name(name, sources)?;
    let text = match (file, std::env::var(variable)) {
        (Some(file), _) => read_file(file)?,
        (None, Ok(text)) => text,
        (None, Err(_)) => prompt(format!("Password of {name}: "), sources)?,
    };
    Ok(Credentials::new(name, first_line(&text)?))
}

/// Reads the new password of a user from `file`, a prompt or stdin.
pub fn read_new(name: &str, file: Option<&Path>) -> Result<String, CliError> {
    let sources = "--new-password-file or stdin";
    check_name(name, sources)?;
    let text = if let Some(file) = file {
        read_file(file)?
    } else if io::stdin().is_terminal() {
        let text = prompt(format!("New password of {name}: "), sources)?;
        if text != prompt("Repeat the new password: ".into(), sources)? {
            return Err(CliError::Usage("the passwords differ".into()));
        }
        text
    } else {
        let line = text::stream(io::stdin()).lines().next().transpose();
        line.map_err(CliError::io("read stdin"))?.unwrap_or_default()
    };
    let password = first_line(&text)?;
    if password.len() < ADVISED_BYTES_MIN {
        nezha_support::errln!("warning: a password of fewer than {ADVISED_BYTES_MIN} bytes is easy to guess");
    }
    if password.trim() != password {
        nezha_support::errln!("warning: the password starts or ends with a space, which is a part of it");
    }
    Ok(password.to_owned())
}

/// Rejects NAME:PASSWORD, the form of etcdctl, without printing it.
fn check_name(name: &str, sources: &str) -> Result<(), CliError> {
    if name.contains(':') {
        let cause = "NAME:PASSWORD is not accepted, because other processes can read arguments";
        return Err(CliError::Usage(format!("{cause}; use {sources}")));
    }
    Ok(())
}

fn prompt(text: String, sources: &str) -> Result<String, CliError> {
    rpassword::prompt_password(text)
        .map_err(|error| CliError::Usage(format!("cannot prompt for the password: {error}; use {sources}")))
}

fn read_file(file: &Path) -> Result<String, CliError> {
    text::read_file(file).map_err(CliError::io(format!("read {}", file.display())))
}

fn first_line(text: &str) -> Result<&str, CliError> {
    let line = text.split(['\r', '\n']).next().filter(|line| !line.is_empty());
    line.ok_or_else(|| CliError::Usage("the password must not be empty".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_byte_order_mark_nor_a_line_end_joins_a_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for content in [
            &b"\xef\xbb\xbfp w\r\n"[..],
            b"\xff\xfep\0 \0w\0\r\0\n\0",
            b"p w\r",
            b"p w\r\r\nx",
        ] {
            std::fs::write(&file, content).unwrap();
            assert_eq!(read_new("app", Some(file.path())).unwrap(), "p w");
        }
    }
}
