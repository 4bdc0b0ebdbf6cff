//! Parses the command line, groups the commands in `--help`, and suggests the kvctl equivalent when someone
//! types an etcdctl command.

use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Command, CommandFactory};
use nezha_support::console::exit_with;

use crate::cmd::Cli;

/// The first command of each group, and its heading.
const GROUPS: [(&str, &str); 9] = [
    ("put", "Read and write keys"),
    ("watch", "Coordinate programs"),
    ("history", "Undo mistakes"),
    ("backup", "Back up and load data"),
    ("status", "Observe the cluster"),
    ("member", "Change the cluster"),
    ("user", "Control access"),
    ("check", "Maintain the storage"),
    ("completion", "Set up kvctl"),
];

/// etcdctl commands that kvctl rejects, each with advice on what to use instead. The first match wins.
const ETCDCTL: [(&str, &str); 19] = [
    ("get --prefix", "use `kvctl scan PREFIX`"),
    ("get --from-key", "use `kvctl scan --from KEY`"),
    ("get --keys-only", "use `kvctl scan PREFIX --keys-only`"),
    ("get --limit", "use `kvctl scan PREFIX --limit N`"),
    ("get --print-value-only", "`kvctl get KEY` prints only the value"),
    ("del --from-key", "use `kvctl del KEY --range '' --all`"),
    ("watch --prefix", "`kvctl watch PREFIX` watches a prefix"),
    ("watch --prev-kv", "use `kvctl watch PREFIX --prev-value`"),
    ("endpoint health", "use `kvctl health`"),
    ("endpoint hashkv", "use `kvctl check replicas`"),
    ("endpoint", "use `kvctl status`"),
    (
        "snapshot restore",
        "use `kvd --restore-from BACKUP`, or `kvctl import` for a snapshot of etcd",
    ),
    ("snapshot status", "use `kvctl backup verify FILE`"),
    (
        "snapshot",
        "use `kvctl backup save FILE`; `etcdctl snapshot save` writes a file for etcd",
    ),
    ("compaction", "use `kvctl compact REVISION`"),
    ("defrag", "use `kvctl gc run`"),
    ("move-leader", "use `kvctl leader transfer`"),
    (
        "alarm",
        "`kvctl status` shows all problems, and `etcdctl alarm disarm` works with Nezha",
    ),
    ("check perf", "use `kvctl bench`"),
];

/// Parses the arguments of this process. Exits after `--help` and after an error.
pub fn parse() -> ArgMatches {
    let command = nezha_support::manual::join_help_lines(group(Cli::command()));
    command
        .try_get_matches_from(crate::cmd::bench::translated_args())
        .unwrap_or_else(|error| match explain(&error) {
            Some(text) => exit_with(&clap::Error::raw(ErrorKind::InvalidValue, text)),
            None => exit_with(&error),
        })
}

/// Whether `-h` or `--help` stands where `put` expects its value, as in `kvctl put KEY "$text"`.
fn is_help_a_value() -> bool {
    let command = Cli::command().mut_subcommand("put", |put| put.disable_help_flag(true));
    command.try_get_matches().is_ok()
}

/// Returns a better message for a mistake that users of other programs make.
fn explain(error: &clap::Error) -> Option<String> {
    if error.kind() == ErrorKind::DisplayHelp && is_help_a_value() {
        return Some(
            "nothing was written: put -- before a value like this, or run `kvctl put --help`".into(),
        );
    }
    if let Some((words, advice)) = find_etcdctl_words(error) {
        return Some(format!("`{words}` belongs to etcdctl: {advice}"));
    }
    let argument = error.get(ContextKind::InvalidArg)?.to_string();
    match (error.kind(), argument.as_str()) {
        (ErrorKind::MissingRequiredArgument, "<VALUE>") => Some(
            "missing VALUE: `kvctl put KEY -` reads stdin, and `kvctl put KEY --file FILE` reads a file"
                .into(),
        ),
        (ErrorKind::UnknownArgument, "-o" | "--output" | "--format" | "--json") => Some(format!(
            "unexpected argument '{argument}': -w selects the format, as in `-w json`"
        )),
        _ => None,
    }
}

/// Replaces clap's list of commands, which has only one heading.
fn group(command: Command) -> Command {
    let mut list = String::new();
    for each in command.get_subcommands() {
        let name = each.get_name();
        let about = each.get_about().cloned().unwrap_or_default();
        if let Some((_, heading)) = GROUPS.iter().find(|(first, _)| *first == name) {
            let style = command.get_styles().get_header();
            list += &format!("\n{style}{heading}:{style:#}\n");
        }
        let aliases = String::from_iter(
            each.get_visible_aliases()
                .map(|alias| format!(" (also: {alias})")),
        );
        list += &format!("  {name:<10} {about}{aliases}\n");
    }
    command
        .mut_subcommands(|each| each.hide(true))
        .override_usage("kvctl [OPTIONS] <COMMAND>")
        .before_help(list.trim().to_owned())
        .help_template("{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}")
}

/// Returns the row of [`ETCDCTL`] whose words are all arguments, and include the rejected one.
fn find_etcdctl_words(error: &clap::Error) -> Option<(&'static str, &'static str)> {
    let rejected = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand)?,
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg)?,
        _ => return None,
    };
    let rejected = rejected.to_string();
    let is_used = |word: &str| word == rejected || std::env::args_os().any(|arg| arg == word);
    ETCDCTL
        .into_iter()
        .find(|(words, _)| words.split(' ').any(|word| word == rejected) && words.split(' ').all(is_used))
}
