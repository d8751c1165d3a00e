//! The setting `denied-commands`: the commands that no user may run, whatever its rules permit.

use std::sync::Arc;

use ringmaster_engine::{Flags, is_valkey_command};

use super::catalog::{CommandId, CommandSet};
use super::user::User;

/// A parsed value of the setting. Every user holds a clone, so that each check of permissions includes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeniedCommands {
    /// `None` if no command is denied.
    commands: Option<Arc<CommandSet>>,
    /// Whether scripts could call one of the commands.
    pub(super) restricts_scripts: bool,
}

impl DeniedCommands {
    /// Skips unknown names. They may come from a later version, and the other commands must stay denied.
    pub(super) fn parse(text: &str) -> Self {
        let mut commands = CommandSet::none();
        let mut restricts_scripts = false;
        for id in names(text).filter_map(CommandId::find) {
            commands.set_all_of(id, true);
            restricts_scripts |= !id.has_flag(Flags::NOSCRIPT);
        }
        Self { commands: (commands != CommandSet::none()).then(|| Arc::new(commands)), restricts_scripts }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_none()
    }

    pub(super) fn has(&self, id: impl FnOnce() -> CommandId) -> bool {
        self.commands.as_ref().is_some_and(|commands| commands.has(id()))
    }

    pub(super) fn apply_to(&self, user: &mut Arc<User>) {
        if user.denied != *self {
            Arc::make_mut(user).denied = self.clone();
        }
    }
}

/// Validates a value of the setting, and returns the problem if there is one.
pub(crate) fn denied_commands_problem(text: &str) -> Option<String> {
    let mut pairs = names(text).zip(names(text).skip(1));
    if let Some((command, sub)) = pairs.find(|(command, sub)| CommandId::find(&format!("{command}|{sub}")).is_some()) {
        return Some(format!(
            "`{command} {sub}` is ambiguous: write `{command}|{sub}` for the subcommand, or `{sub} {command}` for two commands"
        ));
    }
    names(text).find_map(|name| {
        if CommandId::find(name).is_some_and(|id| id.has_flag(Flags::NO_AUTH)) {
            return Some(format!("{name} cannot be denied, because clients need it to log in and out"));
        }
        // A list that was written for Valkey may name commands that do not exist here.
        let is_known = CommandId::find(name).is_some() || is_valkey_command(&name.to_ascii_lowercase());
        (!is_known)
            .then(|| format!("there is no command {name}: list names in one string, such as `flushall config|set`"))
    })
}

fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| it == ',' || it.is_whitespace()).filter(|name| !name.is_empty())
}
