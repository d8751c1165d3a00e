//! Describes a client as CLIENT LIST does.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use super::Client;
use crate::state::acl::CommandId;

impl Client {
    /// The letters of `capa` in CLIENT LIST.
    pub(crate) fn capabilities(&self) -> &'static str {
        if self.info.follows_redirects.load(Ordering::Relaxed) { "r" } else { "" }
    }

    /// The letters of `flags` in CLIENT LIST.
    pub(crate) fn flags(&self) -> String {
        let info = &self.info;
        let readonly = info.readonly.load(Ordering::Relaxed);
        let multi = info.multi.load(Ordering::Relaxed);
        let tracking = *self.mail.tracking.lock();
        let states = [
            ('O', info.monitors.load(Ordering::Relaxed)),
            ('P', self.is_subscriber()),
            ('x', multi >= 0),
            ('b', self.block.is_waiting()),
            ('t', tracking.is_some()),
            ('B', tracking.is_some_and(|options| options.broadcast)),
            ('r', readonly),
            ('e', self.no_evict.load(Ordering::Relaxed)),
            ('T', !info.touches.load(Ordering::Relaxed)),
        ];
        let mut flags: String = states.into_iter().filter(|(_, holds)| *holds).map(|(flag, _)| flag).collect();
        if flags.is_empty() {
            flags.push('N');
        }
        flags
    }

    /// One line of CLIENT LIST, without its line break.
    pub(crate) fn describe(&self, now_ms: u64) -> String {
        let names = self.names.lock().clone();
        let info = &self.info;
        let flags = self.flags();
        let capa = self.capabilities();
        let multi = info.multi.load(Ordering::Relaxed);
        let redirect = self.mail.tracking.lock().map_or(-1, |options| i128::from(options.redirect.unwrap_or(0)));
        let command = self.last_command().map_or("NULL", CommandId::name);
        let mut line = String::with_capacity(320);
        // Writing to a string does not fail.
        let _ = write!(
            line,
            "id={} addr={} laddr={} fd=0 name={} age={} idle={} flags={flags} capa={capa} db={} sub={} psub={} ssub={} multi={multi} watch={} \
             qbuf={} qbuf-free={} argv-mem=0 multi-mem={} rbs=0 rbp=0 obl=0 oll=0 omem={} tot-mem={} events=r cmd={command} \
             user={} redir={redirect} resp={} lib-name={} lib-ver={} tot-net-in={} tot-net-out={} tot-cmds={}",
            self.public_id(),
            self.addr,
            self.laddr,
            names.name,
            self.age_ms(now_ms) / 1_000,
            self.idle_ms(now_ms) / 1_000,
            info.db.load(Ordering::Relaxed),
            info.channels.load(Ordering::Relaxed),
            info.patterns.load(Ordering::Relaxed),
            info.shard_channels.load(Ordering::Relaxed),
            info.watched.load(Ordering::Relaxed),
            info.query_bytes.load(Ordering::Relaxed),
            info.query_free_bytes.load(Ordering::Relaxed),
            info.multi_bytes.load(Ordering::Relaxed),
            info.reply_bytes.load(Ordering::Relaxed).saturating_add(self.mail.bytes()),
            self.held_bytes(),
            String::from_utf8_lossy(&names.user),
            info.resp.load(Ordering::Relaxed),
            names.lib_name,
            names.lib_ver,
            self.bytes_read.read(),
            self.bytes_written.read(),
            self.commands.read(),
        );
        line
    }
}
