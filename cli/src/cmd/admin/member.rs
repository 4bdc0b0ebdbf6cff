use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use nezha_api::v1::{Member, MemberAddRequest};
use nezha_client::MemberRef;
use nezha_support::shell;
use serde::Serialize;

use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::{format_table, print, print_json, print_json_list, print_line};

/// `kvctl member ...`
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members
    #[command(after_help = LIST_EXAMPLES)]
    List,
    /// Add a learner or a read replica, and wait until it has caught up
    Add(AddArgs),
    /// Promote a learner to a voter
    #[command(after_help = "Example:\n  kvctl member promote n4")]
    Promote {
        /// Member name or id
        member: String,
    },
    /// Change a member's recorded addresses
    Update(UpdateArgs),
    /// Remove a member; its id is never reused
    #[command(after_help = "Examples:\n  kvctl member remove n4\n  kvctl member remove 4")]
    Remove {
        /// Member name or id
        member: String,
    },
}

const LIST_EXAMPLES: &str = "\
Examples:
  kvctl member list
  kvctl member list -w jsonl

JSON keys of a member: id, name, role (leader, voter, learner, read-replica, unstarted),
peer_endpoint, client_endpoint, matched_index.";

const ADD_EXAMPLES: &str = "\
Examples:
  kvctl member add n4 --peer-addr 10.0.0.4:7380 --client-addr 10.0.0.4:7379
  kvctl member add n4 --peer-addr 10.0.0.4:7380 --client-addr 10.0.0.4:7379 --no-wait
  kvctl member add r1 --peer-addr 10.0.0.5:7380 --client-addr 10.0.0.5:7379 --read-replica

Prints the command that starts the new member, then waits for it to catch up. Ctrl-C or --timeout only
stops the wait; the member remains in the cluster.
JSON keys: those of `kvctl member list`, and start_command.";

/// Arguments of `kvctl member add`.
#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub struct AddArgs {
    /// Name of the new member
    name: String,
    /// Address at which other members reach it
    #[arg(long, value_name = "HOST:PORT")]
    peer_addr: String,
    /// Address at which clients reach it
    #[arg(long, value_name = "HOST:PORT")]
    client_addr: String,
    /// Return without waiting for the member to catch up
    #[arg(long)]
    no_wait: bool,
    /// Add a read replica, which serves reads and watches but is never promoted to a voter
    #[arg(long)]
    read_replica: bool,
}

const UPDATE_EXAMPLES: &str = "\
Examples:
  kvctl member update n2 --client-addr 10.0.0.2:7379
  kvctl member update n2 --peer-addr 10.0.0.12:7380 --client-addr 10.0.0.12:7379

You rarely need this, because members update their own addresses whenever they start. Use it when a member
cannot do so, or just before you move one.
JSON keys: those of `kvctl member list`.";

/// Arguments of `kvctl member update`.
#[derive(Debug, Args)]
#[command(after_help = UPDATE_EXAMPLES)]
pub struct UpdateArgs {
    /// Member name or id
    member: String,
    /// Address at which other members reach it
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "client_addr")]
    peer_addr: Option<String>,
    /// Address at which clients reach it
    #[arg(long, value_name = "HOST:PORT")]
    client_addr: Option<String>,
}

#[derive(Serialize)]
struct MemberJson {
    id: u64,
    name: String,
    role: &'static str,
    peer_endpoint: String,
    client_endpoint: String,
    matched_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_command: Option<String>,
}

/// A learner counts as caught up within this many log entries, since ongoing writes always cause some lag.
const CAUGHT_UP_LAG_MAX: u64 = 16;

/// Interval at which the progress of a learner is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Runs one of the member commands.
pub async fn run(context: &Context, command: MemberCommand) -> Result<(), CliError> {
    match command {
        MemberCommand::List => list(context).await,
        MemberCommand::Add(args) => add(context, args).await,
        MemberCommand::Promote { member } => {
            let (_, members) = context.client.member_list().await?;
            let member = find(&members, &member)?;
            context.client.member_promote(&MemberRef::Id(member.id)).await?;
            done(context, member, "is promoted to a voter")
        }
        MemberCommand::Update(args) => update(context, args).await,
        MemberCommand::Remove { member } => {
            let (_, members) = context.client.member_list().await?;
            let member = find(&members, &member)?;
            context.client.member_remove(&MemberRef::Id(member.id)).await?;
            done(context, member, "is removed; you can delete its data directory")
        }
    }
}

/// Finds a member by name, else by id.
pub fn find<'a>(members: &'a [Member], who: &str) -> Result<&'a Member, CliError> {
    let by_name = members.iter().find(|member| member.name == who);
    let by_id = || {
        who.parse()
            .ok()
            .and_then(|id: u64| members.iter().find(|member| member.id == id))
    };
    by_name.or_else(by_id).ok_or_else(|| {
        let known: Vec<String> = members
            .iter()
            .map(|member| format!("{} (id {})", member.name, member.id))
            .collect();
        nezha_support::errln!("member {who} not found; members are: {}", known.join(", "));
        CliError::Reported(Exit::Refused)
    })
}

async fn list(context: &Context) -> Result<(), CliError> {
    let (_, members) = context.client.member_list().await?;
    let format = context.table_format();
    if matches!(format, Format::Json | Format::Jsonl) {
        let items: Vec<MemberJson> = members.iter().map(MemberJson::from).collect();
        return print_json_list(format, &items);
    }
    let rows = members
        .iter()
        .map(|member| {
            vec![
                member.id.to_string(),
                member.name.clone(),
                role(member).to_owned(),
                member.peer_endpoint.clone(),
                member.client_endpoint.clone(),
                member.matched_index.to_string(),
            ]
        })
        .collect();
    print(
        format_table(
            format,
            &["ID", "NODE", "ROLE", "PEER ADDRESS", "CLIENT ADDRESS", "MATCHED"],
            rows,
        )
        .as_bytes(),
    )
}

async fn add(context: &Context, args: AddArgs) -> Result<(), CliError> {
    let (_, others) = context.client.member_list().await?;
    let others: Vec<&str> = others
        .iter()
        .filter(|other| !other.read_replica && !other.is_unstarted())
        .map(|other| other.peer_endpoint.as_str())
        .collect();
    let member = context
        .client
        .member_add_with(MemberAddRequest {
            name: args.name.clone(),
            peer_endpoint: args.peer_addr.clone(),
            client_endpoint: args.client_addr.clone(),
            read_replica: args.read_replica,
        })
        .await?;
    let (kind, option) = if member.read_replica {
        ("read replica", " --read-replica")
    } else {
        ("learner", "")
    };
    let start_command = format!(
        "kvd {} --join {} --data-dir DIR --listen-client {} --listen-peer {}{option}",
        shell::option("name", &shell::word(&args.name)),
        shell::word(others.join(",")),
        shell::word(&args.client_addr),
        shell::word(&args.peer_addr)
    );
    let format = context.plain_format();
    if matches!(format, Format::Json | Format::Jsonl) {
        let mut json = MemberJson::from(&member);
        json.start_command = Some(start_command);
        print_json(format, &json)?;
    } else {
        print_line(&format!(
            "{} is added as a {kind} with id {}; start it with:",
            member.name, member.id
        ))?;
        print_line(&format!("  {start_command}"))?;
    }
    let Member { name, id, .. } = &member;
    nezha_support::errln!("if the other members have TLS options or --insecure, {name} needs them too");
    let promote = shell::command(
        "kvctl member promote",
        &shell::word(name),
        &context.connection_args,
    );
    let promotion = (!member.read_replica).then(|| format!("promote it with: {promote}"));
    let next_step = |separator| {
        promotion
            .as_ref()
            .map_or(String::new(), |step| format!("{separator}{step}"))
    };
    if !args.no_wait {
        context.progress.set(format!(
            "{name} is added with id {id}, but has not caught up; start it{}",
            next_step(", and then ")
        ));
        wait_until_caught_up(context, &member).await?;
        nezha_support::errln!("{name} has caught up{}", next_step("; "));
    } else if let Some(promotion) = &promotion {
        nezha_support::errln!("after it has caught up, {promotion}");
    }
    Ok(())
}

async fn update(context: &Context, args: UpdateArgs) -> Result<(), CliError> {
    let (_, members) = context.client.member_list().await?;
    let member = MemberRef::Id(find(&members, &args.member)?.id);
    let peer = args.peer_addr.unwrap_or_default();
    let client = args.client_addr.unwrap_or_default();
    let updated = context.client.member_update(&member, &peer, &client).await?;
    match context.plain_format() {
        format @ (Format::Json | Format::Jsonl) => print_json(format, &MemberJson::from(&updated)),
        Format::Simple | Format::Table => print_line(&format!(
            "{} (id {}) has peer address {} and client address {}",
            updated.name, updated.id, updated.peer_endpoint, updated.client_endpoint
        )),
    }
}

/// Waits until the learner has caught up, and shows its progress. The default is no timeout, because the
/// operator has to start the member.
async fn wait_until_caught_up(context: &Context, member: &Member) -> Result<(), CliError> {
    let bar = progress_bar(context, &member.name);
    let mut printed = None;
    loop {
        let (_, members) = match context.client.member_list().await {
            Err(error) if !context.has_expired() => {
                let done = format!(
                    "{} is added with id {}, but its progress is unknown",
                    member.name, member.id
                );
                return Err(CliError::from(error).with_progress(&done));
            }
            listed => listed?,
        };
        let Some(now) = members.iter().find(|other| other.id == member.id) else {
            bar.finish_and_clear();
            nezha_support::errln!("{} was removed before it had caught up", member.name);
            return Err(CliError::Reported(Exit::Refused));
        };
        let last = members.iter().map(|other| other.matched_index).max().unwrap_or(0);
        bar.set_length(last);
        bar.set_position(now.matched_index);
        let lag = last - now.matched_index;
        if now.matched_index > 0 && lag <= CAUGHT_UP_LAG_MAX {
            bar.finish_and_clear();
            return Ok(());
        }
        if !context.stderr_is_terminal && printed != Some(now.matched_index) {
            printed = Some(now.matched_index);
            nezha_support::errln!("{}: {} of {last} log entries", member.name, now.matched_index);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn progress_bar(context: &Context, name: &str) -> ProgressBar {
    let target = if context.stderr_is_terminal {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let bar = ProgressBar::with_draw_target(None, target);
    if let Ok(style) =
        ProgressStyle::with_template("{prefix}: {bar:30} {pos} of {len} log entries, {elapsed}")
    {
        bar.set_style(style);
    }
    bar.set_prefix(name.to_owned());
    bar
}

fn done(context: &Context, member: &Member, what: &str) -> Result<(), CliError> {
    let format = context.plain_format();
    match format {
        Format::Json | Format::Jsonl => print_json(
            format,
            &serde_json::json!({ "id": member.id, "name": member.name }),
        ),
        Format::Simple | Format::Table => print_line(&format!("{} (id {}) {what}", member.name, member.id)),
    }
}

fn role(member: &Member) -> &'static str {
    match (member.leader, member.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) if member.read_replica => "read-replica",
        (false, false) if member.is_unstarted() => "unstarted",
        (false, false) => "learner",
    }
}

impl From<&Member> for MemberJson {
    fn from(member: &Member) -> MemberJson {
        MemberJson {
            id: member.id,
            name: member.name.clone(),
            role: role(member),
            peer_endpoint: member.peer_endpoint.clone(),
            client_endpoint: member.client_endpoint.clone(),
            matched_index: member.matched_index,
            start_command: None,
        }
    }
}
