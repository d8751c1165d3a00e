//! COMMAND: the table of commands, as clients read it to find keys.

use ringmaster_engine::{
    ReplyBuf, commands, matches_glob_any_case, write_command, write_command_count, write_command_docs,
    write_command_getkeys, write_command_getkeysandflags, write_command_info, write_command_list,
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
    let names: Vec<&str> = match options {
        [] => return write_command_list(reply),
        [filter, kind, value] if filter.eq_ignore_ascii_case(b"filterby") => match kind.to_ascii_uppercase().as_slice()
        {
            b"MODULE" => Vec::new(),
            b"ACLCAT" => commands()
                .filter(|spec| spec.acl_categories().any(|category| category.as_bytes().eq_ignore_ascii_case(value)))
                .map(|spec| spec.name)
                .collect(),
            b"PATTERN" => {
                commands().map(|spec| spec.name).filter(|name| matches_glob_any_case(value, name.as_bytes())).collect()
            }
            _ => return reply.error("ERR syntax error"),
        },
        _ => return reply.error("ERR syntax error"),
    };
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
}
