//! An ACL user: its credentials and permissions.

use ringmaster_engine::{IndexRights, KeyUse, lookup};
use ringmaster_ring::Database;
use sha2::{Digest, Sha256};

use super::buckets::OwnBucket;
use super::catalog::CommandId;
use super::denied::DeniedCommands;
use super::selector::{AccessRequest, Denial, RuleError, Selector};

/// SHA-256 of a password. Passwords themselves are never kept.
pub(super) type PasswordDigest = [u8; 32];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(super) name: Vec<u8>,
    pub(super) on: bool,
    /// `nopass`: any password is accepted, and the default user needs no authentication.
    pub(super) no_password: bool,
    pub(super) passwords: Vec<PasswordDigest>,
    pub(super) root: Selector,
    /// Additional selectors. A request is permitted if any one selector permits it.
    pub(super) selectors: Vec<Selector>,
    /// Restricts the user to this bucket's databases.
    pub(super) bucket: Option<OwnBucket>,
    /// The same for all users. No rule changes or shows it.
    pub(super) denied: DeniedCommands,
}

/// A user as `ACL GETUSER` shows it.
pub(crate) struct UserInfo {
    pub(crate) flags: Vec<&'static str>,
    pub(crate) passwords: Vec<String>,
    /// The field names and values of the root selector, then of each additional one.
    pub(crate) selectors: Vec<Vec<(&'static str, Vec<u8>)>>,
}

impl User {
    /// A new user, without any permissions.
    pub(super) fn new(name: &[u8]) -> Self {
        Self {
            name: name.to_vec(),
            on: false,
            no_password: false,
            passwords: Vec::new(),
            root: Selector::nothing(),
            selectors: Vec::new(),
            bucket: None,
            denied: DeniedCommands::default(),
        }
    }

    /// The initial user of unauthenticated connections, with all permissions.
    pub(super) fn default_user() -> Self {
        Self { on: true, no_password: true, root: Selector::everything(), ..Self::new(super::DEFAULT) }
    }

    /// A user without a name or permissions.
    pub(crate) fn nobody() -> Self {
        Self::new(b"")
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }

    /// The name by which members identify this user to each other. It includes a bucket's UID, because the other member
    /// may have another version of the ring, with a different bucket of the same name.
    pub(crate) fn full_name(&self) -> &[u8] {
        self.bucket.as_ref().map_or(self.name(), |bucket| &bucket.full_name)
    }

    pub(crate) fn bucket(&self) -> Option<&OwnBucket> {
        self.bucket.as_ref()
    }

    pub(crate) fn bucket_db(&self) -> Option<Database> {
        self.bucket.as_ref().map(|bucket| bucket.db)
    }

    /// Whether `denied-commands` lists a command that scripts could call.
    pub(crate) fn has_denied_script_commands(&self) -> bool {
        self.denied.restricts_scripts
    }

    pub(crate) fn has_restricting_rules(&self) -> bool {
        !self.root.permits_everything()
    }

    pub(crate) fn permits_everything(&self) -> bool {
        self.root.permits_everything() && self.denied.is_empty()
    }

    /// Whether the user is enabled and accepts this password. Timing reveals nothing about a wrong password: only
    /// digests are compared, and an attacker cannot choose the digest of a guess.
    pub(super) fn admits(&self, password: &[u8]) -> bool {
        self.admits_digest(&digest(password))
    }

    pub(super) fn admits_digest(&self, digest: &PasswordDigest) -> bool {
        self.on && (self.passwords.contains(digest) || self.no_password)
    }

    /// Applies one rule. On an error nothing is changed.
    pub(crate) fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"on" => self.on = true,
            b"off" => self.on = false,
            b"nopass" => (self.no_password, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.no_password, self.passwords) = (false, Vec::new()),
            // RESTORE payloads are always validated.
            b"sanitize-payload" | b"skip-sanitize-payload" => {}
            b"reset" => *self = Self { denied: self.denied.clone(), ..Self::new(&self.name) },
            b"clearselectors" => self.selectors.clear(),
            _ => return self.apply_with_argument(rule),
        }
        Ok(())
    }

    fn apply_with_argument(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match rule {
            [b'>', password @ ..] => self.add_password(digest(password)),
            [b'#', hash @ ..] => self.add_password(parse_hash(hash).ok_or(RuleError::BadHash)?),
            [b'<', password @ ..] => return self.remove_password(&digest(password)),
            [b'!', hash @ ..] => return self.remove_password(&parse_hash(hash).ok_or(RuleError::BadHash)?),
            [b'(', rules @ .., b')'] => {
                let mut selector = Selector::nothing();
                rules
                    .split(u8::is_ascii_whitespace)
                    .filter(|rule| !rule.is_empty())
                    .try_for_each(|rule| selector.apply(rule))?;
                self.selectors.push(selector);
            }
            _ => return self.root.apply(rule),
        }
        Ok(())
    }

    /// An empty list means that no password is needed.
    pub(super) fn set_passwords(&mut self, passwords: Vec<PasswordDigest>) {
        self.no_password = passwords.is_empty();
        self.passwords = passwords;
    }

    /// Whether both users accept the same passwords.
    pub(crate) fn has_passwords_of(&self, other: &Self) -> bool {
        self.no_password == other.no_password && self.passwords == other.passwords
    }

    fn add_password(&mut self, digest: PasswordDigest) {
        self.no_password = false;
        if !self.passwords.contains(&digest) {
            self.passwords.push(digest);
        }
    }

    fn remove_password(&mut self, digest: &PasswordDigest) -> Result<(), RuleError> {
        let at = self.passwords.iter().position(|known| known == digest).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(at);
        Ok(())
    }

    /// Checks that one of the user's selectors permits the whole request. The error comes from the selector whose
    /// checks got furthest.
    pub(crate) fn check(&self, request: &AccessRequest<'_>) -> Result<(), Denial> {
        let id = || CommandId::of_request(request.spec, request.args);
        if self.denied.has(id) {
            return Err(Denial::BySetting { name: id().name() });
        }
        if self.bucket_db().is_some_and(|db| db != request.db.with_number(0)) {
            return Err(Denial::Database { object: request.db.number().to_string() });
        }
        let mut denied = match self.root.check(request) {
            Ok(()) => return Ok(()),
            Err(denied) => denied,
        };
        for selector in &self.selectors {
            match selector.check(request) {
                Ok(()) => return Ok(()),
                Err(other) => denied = denied.further(other),
            }
        }
        Err(denied)
    }

    /// Whether the user may be subscribed to this channel or pattern.
    pub(crate) fn can_subscribe(&self, channel: &[u8], is_pattern: bool) -> bool {
        std::iter::once(&self.root).chain(&self.selectors).any(|selector| selector.permits_channel(channel, is_pattern))
    }

    /// The fields of `ACL GETUSER`.
    pub(crate) fn info(&self) -> UserInfo {
        let flags = [if self.on { "on" } else { "off" }].into_iter().chain(self.no_password.then_some("nopass"));
        let fields = |selector: &Selector| {
            vec![
                ("commands", selector.describe_commands().into_bytes()),
                ("keys", selector.describe_keys().join(&b' ')),
                ("channels", selector.describe_channels().join(&b' ')),
                ("databases", selector.describe_databases().into_bytes()),
            ]
        };
        UserInfo {
            flags: flags.collect(),
            passwords: self.passwords.iter().map(hex::encode).collect(),
            selectors: std::iter::once(&self.root).chain(&self.selectors).map(fields).collect(),
        }
    }

    /// The user's line in `ACL LIST` and in the ACL file.
    pub(super) fn describe(&self) -> Vec<u8> {
        [b"user ", self.name.as_slice(), b" ", &self.rules()].concat()
    }

    /// The rules that turn a new user into this one.
    pub(super) fn rules(&self) -> Vec<u8> {
        let mut line = if self.on { b"on".to_vec() } else { b"off".to_vec() };
        let mut add = |part: &[u8]| {
            line.push(b' ');
            line.extend_from_slice(part);
        };
        if self.no_password {
            add(b"nopass");
        }
        for password in &self.passwords {
            add(format!("#{}", hex::encode(password)).as_bytes());
        }
        add(&self.root.describe());
        for selector in &self.selectors {
            add(&[b"(", selector.describe().as_slice(), b")"].concat());
        }
        line
    }
}

impl IndexRights for User {
    fn permits(&self, db: Database, args: &[&[u8]], prefixes: &[Vec<u8>], used: KeyUse) -> bool {
        let Some(spec) = args.first().and_then(|name| lookup(name)) else { return false };
        std::iter::once(&self.root).chain(&self.selectors).any(|selector| {
            selector.check(&AccessRequest { spec, args, db }).is_ok()
                && prefixes.iter().all(|prefix| selector.permits_prefix(prefix, used))
        })
    }
}

pub(super) fn digest(password: &[u8]) -> PasswordDigest {
    Sha256::digest(password).into()
}

/// As in Redis, the digits must be in lower case.
pub(super) fn parse_hash(text: &[u8]) -> Option<PasswordDigest> {
    hex::FromHex::from_hex(text).ok().filter(|_| !text.iter().any(u8::is_ascii_uppercase))
}
