//! Numeric ids for all commands and subcommands, and bit sets of them.

use std::sync::LazyLock;

use ringmaster_engine::{CommandSpec, Flags, commands, lookup};

/// A command, or a subcommand of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommandId(pub(crate) u16);

struct Entry {
    name: String,
    spec: &'static CommandSpec,
    subcommand: Option<&'static str>,
}

/// The commands in the order of the command table, each followed by its subcommands.
struct Catalog {
    entries: Vec<Entry>,
    /// The id for each row of the command table.
    ids_by_row: Vec<CommandId>,
}

static CATALOG: LazyLock<Catalog> = LazyLock::new(|| {
    let mut catalog = Catalog { entries: Vec::new(), ids_by_row: Vec::new() };
    for spec in commands() {
        catalog.ids_by_row.push(CommandId(u16::try_from(catalog.entries.len()).unwrap_or(u16::MAX)));
        catalog.entries.push(Entry { name: spec.name.to_owned(), spec, subcommand: None });
        catalog.entries.extend(spec.subcommands().map(|subcommand| Entry {
            name: format!("{}|{subcommand}", spec.name),
            spec,
            subcommand: Some(subcommand),
        }));
    }
    catalog
});

/// The command's row in the table. All specs are in one array, so the row follows from the address.
fn row_of(spec: &'static CommandSpec) -> usize {
    let first = commands().next().map_or(0, |first| std::ptr::from_ref(first).addr());
    std::ptr::from_ref(spec).addr().saturating_sub(first) / size_of::<CommandSpec>()
}

impl From<&'static CommandSpec> for CommandId {
    fn from(spec: &'static CommandSpec) -> Self {
        Self::of_command(spec)
    }
}

impl CommandId {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..u16::try_from(CATALOG.entries.len()).unwrap_or(u16::MAX)).map(Self)
    }

    pub(crate) fn with_subcommands(self) -> impl Iterator<Item = Self> {
        std::iter::once(self).chain(self.subcommands())
    }

    /// The id of a request's subcommand if that is known, otherwise of its command.
    #[inline]
    pub(crate) fn of_request(spec: &'static CommandSpec, args: &[&[u8]]) -> Self {
        let command = Self::of_command(spec);
        let given = args.get(1).filter(|_| spec.flags.has(Flags::CONTAINER));
        given.and_then(|given| command.find_subcommand(given)).unwrap_or(command)
    }

    #[inline(never)]
    fn find_subcommand(self, given: &[u8]) -> Option<Self> {
        self.subcommands().find(|id| id.subcommand().is_some_and(|name| given.eq_ignore_ascii_case(name.as_bytes())))
    }

    fn of_command(spec: &'static CommandSpec) -> Self {
        CATALOG.ids_by_row.get(row_of(spec)).copied().unwrap_or(Self(u16::MAX))
    }

    /// Looks up a name such as `get` or `config|get`, ignoring case.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let Some((container, subcommand)) = name.split_once('|') else {
            return lookup(name.as_bytes()).map(Self::of_command);
        };
        Self::of_command(lookup(container.as_bytes())?).find_subcommand(subcommand.as_bytes())
    }

    fn subcommand(self) -> Option<&'static str> {
        CATALOG.entries.get(usize::from(self.0)).and_then(|entry| entry.subcommand)
    }

    /// Empty for a subcommand.
    pub(crate) fn subcommands(self) -> impl Iterator<Item = Self> {
        let following = self.0.saturating_add(1)..u16::try_from(CATALOG.entries.len()).unwrap_or(u16::MAX);
        let is_command = self.subcommand().is_none();
        following.map(Self).take_while(move |id| is_command && id.subcommand().is_some())
    }

    pub(super) fn has_subcommands(self) -> bool {
        self.subcommands().next().is_some()
    }

    /// The name used in rules and error messages.
    pub(crate) fn name(self) -> &'static str {
        CATALOG.entries.get(usize::from(self.0)).map_or("", |entry| &entry.name)
    }

    /// A subcommand has the flags of its command.
    pub(super) fn has_flag(self, flag: Flags) -> bool {
        CATALOG.entries.get(usize::from(self.0)).is_some_and(|entry| entry.spec.flags.has(flag))
    }

    fn is_of_category(self, category: &str) -> bool {
        match CATALOG.entries.get(usize::from(self.0)) {
            Some(Entry { spec, subcommand: Some(subcommand), .. }) => {
                spec.subcommand_categories(subcommand).any(|of| of == category)
            }
            Some(Entry { spec, subcommand: None, .. }) => spec.acl_categories().any(|of| of == category),
            None => false,
        }
    }
}

/// A set of commands and subcommands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CommandSet {
    words: Box<[u64]>,
}

impl CommandSet {
    pub(super) fn none() -> Self {
        Self { words: vec![0; CATALOG.entries.len().div_ceil(64)].into() }
    }

    pub(super) fn all() -> Self {
        Self { words: vec![u64::MAX; CATALOG.entries.len().div_ceil(64)].into() }
    }

    pub(super) fn has(&self, id: CommandId) -> bool {
        self.words.get(usize::from(id.0 / 64)).is_some_and(|word| word >> (id.0 % 64) & 1 == 1)
    }

    fn set(&mut self, id: CommandId, on: bool) {
        if let Some(word) = self.words.get_mut(usize::from(id.0 / 64)) {
            let bit = 1 << (id.0 % 64);
            *word = if on { *word | bit } else { *word & !bit };
        }
    }

    /// Sets a command and all its subcommands, or a single subcommand.
    pub(super) fn set_all_of(&mut self, id: CommandId, on: bool) {
        self.set(id, on);
        id.subcommands().for_each(|id| self.set(id, on));
    }

    pub(super) fn set_category(&mut self, category: &str, on: bool) {
        CommandId::all().filter(|id| id.is_of_category(category)).for_each(|id| self.set(id, on));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_identified_by_its_subcommand() {
        let named = |words: &str| {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            CommandId::of_request(lookup(args[0]).unwrap(), &args).name()
        };
        assert_eq!(named("CONFIG get x"), "config|get");
        assert_eq!(named("config nosuch"), "config");
        assert_eq!(named("GET help"), "get");
        assert_eq!(named("zunionstore"), "zunionstore");
        assert_eq!(CommandId::find("Config|GET").unwrap().name(), "config|get");
        assert_eq!(CommandId::find("config|nosuch"), None);
        assert_eq!(CommandId::find("get|get"), None);
    }

    #[test]
    fn a_container_is_set_with_its_subcommands() {
        let config = "config";
        let get = "config|get";
        let set = "config|set";
        let id = |name| CommandId::find(name).unwrap();
        let mut commands = CommandSet::none();
        commands.set_all_of(id(config), true);
        commands.set_all_of(id(get), false);
        assert!(commands.has(id(set)) && !commands.has(id(get)) && !commands.has(id("client|list")));
        commands.set_category("connection", true);
        assert!(commands.has(id("client|id")) && commands.has(id("ping")) && !commands.has(id("get")));
    }
}
