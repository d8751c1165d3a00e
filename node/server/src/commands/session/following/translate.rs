//! Decides which commands the migration source executes, and rewrites them for it.

use ringmaster_engine::{
    Access, CacheChange, Ctx, ExecOutcome, Flags, Group, Handler, Protocol, SessionCommand, TxnCommand, script_id,
    sort_refusal_in_cluster,
};
use ringmaster_ring::Slot;

use crate::commands::proxying::is_repeatable;
use crate::commands::session::script::{NO_SCRIPT, parse_id};
use crate::commands::session::{Call, subcommand};
use crate::proxy::source::cursor::Cursor;
use crate::proxy::source::keyspace::Action;
use crate::proxy::source::request::{Edit, NEEDS_ONE_SHARD, Request};
use crate::state::permits;
use crate::state::pubsub::Kind;

const UNCHECKED_SCRIPTS: &str = "NOPERM Until the cut-over, the source runs scripts and cannot apply denied-commands \
    to them: deny those commands at the source, and list them here after the cut-over";
const NO_SEARCH: &str = "FOLLOWING Search is not available until the cut-over";
const NO_BUCKETS: &str = "FOLLOWING Buckets are not available until the cut-over";
const NO_EXTENSIONS: &str = "FOLLOWING Tags, refill tokens and MC commands are not available until the cut-over";
const NO_CLUSTERSCAN: &str = "FOLLOWING CLUSTERSCAN is not available until the cut-over: use SCAN";

pub(in crate::commands::session) enum CommandClass {
    /// The command is about the connection or this member.
    Local,
    /// Like `Local`, but the command passes through the gate, which refuses all other commands during a restore.
    LocalInEngine,
    Refused(&'static str),
    /// A single server of the source executes the command.
    Single,
    Keyspace(Action),
    Exec,
    Wait,
}

pub(in crate::commands::session) fn classify(
    call: &Call<'_>,
    command @ TxnCommand { spec, args }: TxnCommand<'_>,
) -> CommandClass {
    use SessionCommand::{Clusterscan, Exec, Flushtag, Function, Publish, Pubsub, Script, Spublish, Wait, Watch};
    let class = match spec.handler {
        Handler::Data(_) => classify_data(call, command),
        Handler::Session(name) => match name {
            Clusterscan => CommandClass::Refused(NO_CLUSTERSCAN),
            Flushtag => CommandClass::Refused(NO_EXTENSIONS),
            Function | Pubsub if subcommand(args) == "HELP" => CommandClass::Local,
            Function | Script if subcommand(args) == "KILL" => CommandClass::Keyspace(Action::Kill),
            Function if command.changes_scripts() => CommandClass::Keyspace(Action::ChangeFunctions),
            Script => CommandClass::LocalInEngine,
            // Cluster clients add up the answers of all members themselves.
            Pubsub if call.is_cluster_client() || subcommand(args).starts_with("SHARD") => CommandClass::Local,
            Pubsub if call.session.client.node_slots.get().is_some() => CommandClass::Local,
            Watch if call.session.is_queueing() => CommandClass::Local,
            Function | Publish | Pubsub | Spublish | Watch => CommandClass::Single,
            Exec => CommandClass::Exec,
            Wait if spec.name == "wait" => CommandClass::Wait,
            _ if spec.flags.has(Flags::SCRIPT) && call.session.identity.user().has_denied_script_commands() => {
                CommandClass::Refused(UNCHECKED_SCRIPTS)
            }
            _ if spec.flags.has(Flags::SCRIPT) => CommandClass::Single,
            _ => CommandClass::Local,
        },
    };
    let uses_bucket = spec.flags.has(Flags::PUBSUB) || !matches!(class, CommandClass::Local | CommandClass::Exec);
    if uses_bucket && call.session.db.bucket().is_some() { CommandClass::Refused(NO_BUCKETS) } else { class }
}

fn classify_data(call: &Call<'_>, TxnCommand { spec, args }: TxnCommand<'_>) -> CommandClass {
    let has_option = |from: usize, name: &str| {
        let is = |at: usize, name: &str| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
        (from..args.len()).any(|at| is(at, name) && (at == from || !is(at - 1, "ifeq") && !is(at - 1, "ifne")))
    };
    let db_error = |db: Option<&&[u8]>| call.shared().engine.select(call.session.db, db?).err();
    match spec.name {
        "dbsize" => CommandClass::Keyspace(Action::Count),
        "keys" => CommandClass::Keyspace(Action::List),
        "scan" => CommandClass::Keyspace(Action::Scan),
        "randomkey" => CommandClass::Keyspace(Action::Random),
        "flushdb" => CommandClass::Keyspace(Action::FlushDatabase),
        "flushall" => CommandClass::Keyspace(Action::FlushAll),
        // The migration would stop if the source got a key in a database that this cluster does not have.
        "move" => db_error(args.get(2)).map_or(CommandClass::Single, CommandClass::Refused),
        "swapdb" => db_error(args.get(1)).or(db_error(args.get(2))).map_or(CommandClass::Single, CommandClass::Refused),
        "copy" => {
            let db = args.iter().skip(3).skip_while(|arg| !arg.eq_ignore_ascii_case(b"db")).nth(1);
            db_error(db).map_or(CommandClass::Single, CommandClass::Refused)
        }
        "set" if has_option(3, "tags") || has_option(3, "iftoken") => CommandClass::Refused(NO_EXTENSIONS),
        "sort" | "sort_ro" if call.thread.config.cluster_mode => {
            sort_refusal_in_cluster(args).map_or(CommandClass::Single, CommandClass::Refused)
        }
        "getex" if has_option(2, "fill") => CommandClass::Refused(NO_EXTENSIONS),
        _ if spec.group == Group::Search => CommandClass::Refused(NO_SEARCH),
        _ if spec.group == Group::Memcached => CommandClass::Refused(NO_EXTENSIONS),
        _ if spec.flags.has(Flags::WRITE) => CommandClass::Single,
        _ if spec.keys_of(args).is_ok_and(|mut keys| keys.next().is_none()) => CommandClass::LocalInEngine,
        _ => CommandClass::Single,
    }
}

/// Adds a command to a request for the source, and returns how to edit its reply. An error leaves the request
/// unchanged.
pub(in crate::commands::session) fn append(
    call: &mut Call<'_>,
    command @ TxnCommand { spec, args }: TxnCommand<'_>,
    protocol: Protocol,
    request: &mut Request,
) -> Result<Edit, &'static str> {
    let runs_script = spec.flags.has(Flags::SCRIPT);
    match (spec.name, args) {
        _ if runs_script => {
            append_script(call, command, request)?;
            // Only the source sees the commands inside a script, so it must know the user.
            let rights = call.session.rights(&call.thread.shared.acl);
            request.user = rights.and_then(|rights| rights.restricted_user().map(Box::from));
        }
        ("scan", [_, cursor, options @ ..]) | ("hscan" | "sscan" | "zscan", [_, _, cursor, options @ ..]) => {
            let position = Cursor::parse(cursor)?.position.to_string();
            let (head, _) = args.split_at(args.len() - options.len() - 1);
            request.commands.add(&[head, &[position.as_bytes()], options].concat());
        }
        ("swapdb", _) if call.topology().is_some_and(|topology| topology.is_sharded()) => return Err(NEEDS_ONE_SHARD),
        _ => request.commands.add(args),
    }
    let keys = || spec.keys_of(args).into_iter().flatten();
    let slot = keys().next().map(Slot::of_key);
    request.slot = request.slot.or(slot).or_else(|| call.thread.rings.first_of_mine().filter(|_| request.is_script));
    request.keys.extend(keys().map(Box::from));
    request.needs_one_shard |= spec.name == "swapdb";
    request.writes |= !is_repeatable(command);
    call.session.track_at_source(call.thread, (spec, args), protocol);
    Ok(reply_edit(call, command))
}

fn reply_edit(call: &Call<'_>, TxnCommand { spec, args }: TxnCommand<'_>) -> Edit {
    let add_uncounted = |kind, channel| Edit::Add(call.shared().pubsub.uncounted(kind, channel));
    match (spec.name, args) {
        ("scan" | "hscan" | "sscan" | "zscan", _) => Edit::MarkCursor,
        ("publish", [_, channel, _]) => add_uncounted(Kind::Channel, channel),
        ("spublish", [_, channel, _]) => add_uncounted(Kind::ShardChannel, channel),
        ("pubsub", [_, _, channels @ ..]) if subcommand(args) == "NUMSUB" => {
            Edit::Elements(channels.iter().flat_map(|it| [Edit::Keep, add_uncounted(Kind::Channel, it)]).collect())
        }
        _ => Edit::Keep,
    }
}

/// Adds a script call. The source does not replicate its script cache, so this shard keeps the cache and always sends
/// the script's body.
fn append_script(
    call: &mut Call<'_>,
    TxnCommand { spec, args }: TxnCommand<'_>,
    request: &mut Request,
) -> Result<(), &'static str> {
    let engine = &call.shared().engine;
    match (spec.name, args) {
        ("evalsha" | "evalsha_ro", [_, id, rest @ ..]) => {
            let id = parse_id(id).ok_or(NO_SCRIPT)?;
            let body = engine.script_caches.body(None, &id).ok_or(NO_SCRIPT)?;
            request.commands.add(&[&[spec.name.replace("sha", "").as_bytes(), &body], rest].concat());
            return Ok(());
        }
        ("eval" | "eval_ro", [_, body, ..]) if engine.script_caches.body(None, &script_id(body)).is_none() => {
            let permit = |_| permits(&call.thread.shared.gate, Access::Write, call.now);
            let ctx = Ctx::new(call.wall, call.session.db, &permit);
            let change = CacheChange::Insert { body, is_pinned: false };
            if matches!(engine.change_script_cache(None, change, &ctx), ExecOutcome::NotPermitted) {
                engine.cache_script_locally(None, body);
            }
        }
        _ => {}
    }
    request.commands.add(args);
    Ok(())
}
