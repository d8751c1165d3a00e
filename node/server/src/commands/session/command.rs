//! The COMMAND command, which exposes the command table. Clients use it to find the keys in a request.

use ringmaster_engine::{
    ReplyBuf, matches_glob_any_case, write_command, write_command_count, write_command_docs, write_command_getkeys,
    write_command_getkeysandflags, write_command_info, write_command_list,
};

pub(super) fn command(args: &[&[u8]], reply: &mut ReplyBuf) {
    let [_, subcommand, rest @ ..] = args else { return write_command(reply) };
    match subcommand.to_ascii_uppercase().as_slice() {
        b"COUNT" => write_command_count(reply),
        b"DOCS" => write_command_docs(rest, reply),
        b"INFO" => write_command_info(rest, reply),
        b"GETKEYS" => write_command_getkeys(rest, reply),
        b"GETKEYSANDFLAGS" => write_command_getkeysandflags(rest, reply),
        b"LIST" => list(rest, reply),
        _ => super::client::write_help(
            "COMMAND",
            &[
                "COUNT",
                "DOCS [<command> ...]",
                "GETKEYS <command> [<arg> ...]",
                "GETKEYSANDFLAGS <command> [<arg> ...]",
                "INFO [<command> ...]",
                "LIST [FILTERBY ...]",
            ],
            reply,
        ),
    }
}

/// `COMMAND LIST [FILTERBY (MODULE name | ACLCAT category | PATTERN pattern)]`. There are no modules.
fn list(options: &[&[u8]], reply: &mut ReplyBuf) {
    let (kind, value) = match options {
        [] => return write_command_list(|_, _| true, reply),
        [filter, kind, value] if filter.eq_ignore_ascii_case(b"filterby") => (kind, value),
        _ => return reply.error("ERR syntax error"),
    };
    let is_wanted = |category: &&str| category.as_bytes().eq_ignore_ascii_case(value);
    match kind.to_ascii_uppercase().as_slice() {
        b"MODULE" => reply.array(0),
        b"ACLCAT" => write_command_list(|_, categories| categories.iter().any(is_wanted), reply),
        b"PATTERN" => write_command_list(|name, _| matches_glob_any_case(value, name.as_bytes()), reply),
        _ => reply.error("ERR syntax error"),
    }
}
