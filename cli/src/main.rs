//! kvctl, Nezha's command-line client.
//!
//! It talks to a cluster over gRPC and never links RocksDB. Each command lives in its own file or folder
//! under `cmd/`, and runs with the client and output settings in `context.rs`. Scripts depend on the exit
//! codes, which `error.rs` defines.
#![forbid(unsafe_code)]

mod args;
mod cmd;
mod context;
mod destination;
mod encoding;
mod error;
mod help;
mod output;
mod password;
mod past;
mod printer;
mod stdout;
mod table;
mod terminal;
mod tls;

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgMatches, CommandFactory, FromArgMatches};
use nezha_client::ClientError;
use nezha_support::signals;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind};

use cmd::backup::BackupCommand;
use cmd::data::lease::LeaseCommand;
use cmd::{Cli, Command, admin, auth, data};
use context::{Context, Progress};
use error::{CliError, Exit};

/// glibc's allocator returns the buffers of large responses to the kernel, and has to fault them in again.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long to wait on exit for blocking tasks, such as deleting an unfinished file.
const SHUTDOWN_WAIT: Duration = Duration::from_millis(500);

/// How long a command has after --timeout to exit by itself.
const TIMEOUT_GRACE: Duration = Duration::from_millis(500);

fn main() -> ExitCode {
    nezha_support::manual::write_if_requested(Cli::command);
    let matches = help::parse();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // The workers inherit the blocked signals, as `signals::listen` requires.
    signals::block_stop_signals();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    signals::unblock_stop_signals();
    let runtime = runtime.expect("starting threads failed");
    let result = runtime.block_on(run(cli, &matches));
    // The lookup of an advertised name may still wait for a DNS server.
    runtime.shutdown_timeout(SHUTDOWN_WAIT);
    match result {
        Ok(code) => code,
        Err(error) if error.is_broken_pipe() => ExitCode::from(Exit::Ok as u8),
        Err(error) => {
            let text = error.to_string();
            if !text.is_empty() {
                nezha_support::errln!("{text}");
            }
            ExitCode::from(error.exit() as u8)
        }
    }
}

async fn run(cli: Cli, matches: &ArgMatches) -> Result<ExitCode, CliError> {
    if let Command::Local(command) = &cli.command {
        cmd::local::run(command, cli.global.format, Cli::command())?;
        return Ok(ExitCode::SUCCESS);
    }
    // Prompts come first, so that their time does not count toward the timeout.
    let credentials = cli.global.login.credentials()?;
    let new_password = match &cli.command {
        Command::User(command) => command.read_new_password()?,
        _ => None,
    };
    let writes = match &cli.command {
        Command::Put(_)
        | Command::Compact(_)
        | Command::Import(_)
        | Command::Load(_)
        | Command::Revert(_)
        | Command::Undelete(_)
        | Command::Del(_)
        | Command::Txn(_)
        | Command::Lock(_)
        | Command::Purge(_) => true,
        Command::Member(command) => !matches!(command, admin::member::MemberCommand::List),
        Command::Leader(command) => !matches!(command, admin::leader::LeaderCommand::Show),
        Command::Ttl(args) => args.writes(),
        Command::File(command) => command.writes(),
        Command::Lease(command) => command.writes(),
        Command::Gc(command) => command.writes(),
        Command::User(command) => command.writes(),
        Command::Role(command) => command.writes(),
        Command::Auth(command) => command.writes(),
        Command::Get(_)
        | Command::Local(_)
        | Command::History(_)
        | Command::Diff(_)
        | Command::Backup(_)
        | Command::Scan(_)
        | Command::Ls(_)
        | Command::Du(_)
        | Command::Watch(_)
        | Command::Health(_)
        | Command::Status(_)
        | Command::Clients(_)
        | Command::Check(_)
        | Command::Scrub(_)
        | Command::LogLevel(_)
        | Command::Bench(_) => false,
    };
    if output_is_a_receipt(&cli.command, writes) {
        stdout::keep_exit_code();
    }
    let progress = Progress::default();
    let reports_progress = matches!(
        cli.command,
        Command::Revert(_)
            | Command::Undelete(_)
            | Command::Load(_)
            | Command::Import(_)
            | Command::Del(_)
            | Command::Txn(_)
            | Command::File(_)
    );
    // Without this handler, the exit code would be that of the signal. `lock` has its own handler.
    if !matches!(cli.command, Command::Lock(_))
        && let Ok(interrupt) = signals::listen(SignalKind::interrupt())
    {
        let progress = reports_progress.then(|| progress.clone());
        let code = Exit::Interrupted as i32;
        tokio::spawn(exit_when_interrupted(interrupt, code, progress, writes));
    }
    if reports_progress && let Ok(terminate) = signals::listen(SignalKind::terminate()) {
        // The code that a shell reports for this signal.
        let code = 128 + SignalKind::terminate().as_raw_value();
        let progress = Some(progress.clone());
        tokio::spawn(exit_when_interrupted(terminate, code, progress, writes));
    }
    // The timeout limits only the start of these commands.
    if !matches!(cli.command, Command::Lock(_) | Command::Watch(_))
        && let Some(timeout) = cli.global.timeout
    {
        tokio::spawn(exit_after(timeout, progress.clone(), writes));
    }
    let context = Context::new(&cli.global, credentials, matches, progress)?;
    let result = run_command(&context, cli.command, new_password.as_deref()).await;
    match (result, context.progress.text()) {
        // The text of the command is more specific than the error of its last request.
        (Err(CliError::Client(ClientError::Unavailable { .. })), Some(text)) if context.has_expired() => {
            Err(CliError::Member {
                exit: Exit::Timeout,
                text: timed_out(context.timeout, &text),
            })
        }
        (result, _) => result,
    }
}

/// Whether the output only confirms a change, so that its loss does not make the command fail.
fn output_is_a_receipt(command: &Command, writes: bool) -> bool {
    match command {
        // It depends on the requests that run.
        Command::Txn(_) => false,
        Command::Backup(command) => matches!(command, BackupCommand::Save(_) | BackupCommand::Adopt { .. }),
        Command::LogLevel(args) => args.level.is_some(),
        Command::Lease(LeaseCommand::KeepAlive { .. }) | Command::Scrub(_) => true,
        _ => writes,
    }
}

async fn run_command(
    context: &Context,
    command: Command,
    new_password: Option<&str>,
) -> Result<ExitCode, CliError> {
    let result = match command {
        Command::Local(_) => unreachable!("local commands run without a context"),
        Command::Watch(args) => return data::watch::run(context, args).await,
        Command::Lock(args) => return data::lock::run(context, args).await,
        Command::Put(args) => data::put::run(context, args).await,
        Command::Get(args) => data::get::run(context, args).await,
        Command::Ttl(args) => data::ttl::run(context, args).await,
        Command::Del(args) => data::del::run(context, args).await,
        Command::Scan(args) => data::scan::run(context, args).await,
        Command::Ls(args) => data::tree::ls(context, args).await,
        Command::Du(args) => data::tree::du(context, args).await,
        Command::Load(args) => data::load::run(context, args).await,
        Command::History(args) => data::history::run(context, args).await,
        Command::Diff(args) => data::undo::diff::run(context, args).await,
        Command::Revert(args) => data::undo::revert::run(context, args).await,
        Command::Undelete(args) => data::undo::undelete::run(context, args).await,
        Command::Compact(args) => data::compact::run(context, args).await,
        Command::Backup(command) => cmd::backup::run(context, command).await,
        Command::Import(args) => data::import::run(context, args).await,
        Command::Txn(args) => data::txn::run(context, args).await,
        Command::File(command) => data::file::run(context, command).await,
        Command::Lease(command) => data::lease::run(context, command).await,
        Command::Health(args) => admin::health::run(context, args).await,
        Command::Status(args) => admin::status::run(context, args).await,
        Command::Clients(args) => admin::clients::run(context, args).await,
        Command::Member(command) => admin::member::run(context, command).await,
        Command::Leader(command) => admin::leader::run(context, command).await,
        Command::User(command) => auth::user::run(context, command, new_password).await,
        Command::Role(command) => auth::role::run(context, command).await,
        Command::Auth(command) => auth::run(context, command).await,
        Command::LogLevel(args) => admin::log_level::run(context, args).await,
        Command::Purge(args) => admin::purge::run(context, args).await,
        Command::Scrub(args) => admin::scrub::run(context, args).await,
        Command::Gc(command) => admin::gc::run(context, command).await,
        Command::Check(command) => admin::check::run(context, command).await,
        Command::Bench(args) => cmd::bench::run(context, args).await,
    };
    result.map(|()| ExitCode::from(Exit::Ok as u8))
}

/// Exits if the command outlasts --timeout, for example because it waits for stdin or for a full pipe.
async fn exit_after(timeout: Duration, progress: Progress, writes: bool) {
    tokio::time::sleep(timeout).await;
    // The requests have failed by now, and their errors say more than a timeout does: that no member was
    // reachable, for example, so that nothing was changed. This is a second sleep, because a pause of the
    // process must not use up the time to report them.
    tokio::time::sleep(TIMEOUT_GRACE).await;
    let usual = if writes {
        "the request may still take effect"
    } else {
        "the output is incomplete"
    };
    let text = progress.freeze().await;
    nezha_support::errln!("{}", timed_out(timeout, text.as_deref().unwrap_or(usual)));
    std::process::exit(Exit::Timeout as i32);
}

fn timed_out(timeout: Duration, progress: &str) -> String {
    format!(
        "timed out after {}: {progress}",
        humantime::format_duration(timeout)
    )
}

/// Exits with `code` on a signal, even if the command is blocked on a full pipe.
async fn exit_when_interrupted(mut interrupt: Signal, code: i32, progress: Option<Progress>, writes: bool) {
    if interrupt.recv().await.is_some() {
        let text = match progress {
            Some(progress) => progress.freeze().await,
            None => None,
        };
        let note = match text {
            Some(text) => format!("; {text}"),
            None if writes => "; the request may still take effect".to_owned(),
            None => String::new(),
        };
        nezha_support::errln!("\ninterrupted{note}");
        std::process::exit(code);
    }
}
