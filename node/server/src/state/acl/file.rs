//! Loads users from files: the ACL file, and the default user's password file.
//!
//! A dedicated thread reads and writes them. Serving threads never touch the disk, so ACL LOAD and ACL SAVE send it an
//! [`AclFileRequest`]. The files are reread every few seconds, so a changed Secret takes effect on all members at about
//! the same time, without a restart.

use std::collections::BTreeMap;
use std::io;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::user::{PasswordDigest, User, digest};
use super::{Acl, merge_parentheses};
use crate::state::Shared;

const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Why the users could not be loaded or saved. They remain unchanged.
#[derive(Debug, thiserror::Error)]
pub enum UserFileError {
    #[error("Error loading ACLs, opening file '{path}': {error}")]
    Unreadable { path: String, error: io::Error },
    /// All errors, each with its file and line.
    #[error("{0} WARNING: ACL errors detected, no change to the previously active ACL rules was performed")]
    Wrong(String),
    #[error("{path} holds no password")]
    NoPassword { path: String },
    #[error("There was an error trying to save the ACLs. {0}")]
    Unwritable(io::Error),
}

/// The optional files that users are loaded from.
#[derive(Debug, Default)]
pub struct UserFiles {
    acl: Option<WatchedFile>,
    passwords: Option<WatchedFile>,
}

#[derive(Debug)]
struct WatchedFile {
    path: PathBuf,
    /// The content that was last read and applied.
    text: Option<Vec<u8>>,
}

/// A client's request to load or save the ACL file.
#[derive(Debug)]
pub(crate) struct AclFileRequest {
    pub(crate) kind: AclFileAction,
    outcome: Mutex<Option<Result<(), UserFileError>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AclFileAction {
    Load,
    Save,
}

impl AclFileRequest {
    pub(crate) fn new(kind: AclFileAction) -> Self {
        Self { kind, outcome: Mutex::default() }
    }

    /// `None` until the request has completed.
    pub(crate) fn take_outcome(&self) -> Option<Result<(), UserFileError>> {
        self.outcome.lock().take()
    }
}

impl UserFiles {
    /// `acl` has lines in the format of ACL LIST. `passwords` has one password per line for the default user, and
    /// overrides that user's passwords in `acl`.
    #[must_use]
    pub fn new(acl: Option<PathBuf>, passwords: Option<PathBuf>) -> Self {
        let watched = |path| WatchedFile { path, text: None };
        Self { acl: acl.map(watched), passwords: passwords.map(watched) }
    }

    /// Applies the files that have changed. Returns whether any had.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The users remain unchanged.
    pub fn read_into(&mut self, acl: &Acl) -> Result<bool, UserFileError> {
        let users = self.acl.as_ref().map(WatchedFile::read).transpose()?;
        let passwords = self.passwords.as_ref().map(WatchedFile::read).transpose()?;
        let is_new =
            |watched: &Option<WatchedFile>, text: &Option<Vec<u8>>| watched.as_ref().is_some_and(|w| w.text != *text);
        let new_users = is_new(&self.acl, &users);
        let new_passwords = is_new(&self.passwords, &passwords);
        if !new_users && !new_passwords {
            return Ok(false);
        }
        let digests = match (&passwords, &self.passwords) {
            (Some(text), Some(file)) => Some(parse_passwords(text, &file.path)?),
            _ => None,
        };
        let new_users = match (&users, &self.acl) {
            (Some(text), Some(file)) if new_users => Some(parse_users(text, &file.path, acl.grants_all_channels())?),
            // The ACL file is unchanged, so keep the users that were added since it was read.
            _ => None,
        };
        acl.change(|sources| {
            if let Some(users) = new_users {
                sources.set_file_users(users);
            }
            if let Some(digests) = digests {
                sources.set_passwords(digests);
            }
        });
        self.store_contents(users, passwords);
        Ok(true)
    }

    /// Starts the thread that reloads the files and handles clients' requests. It runs until `shared` is dropped.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn watch(mut self, shared: Arc<Shared>) -> io::Result<()> {
        let (sender, requests) = channel();
        if self.acl.is_some() {
            shared.acl.set_file_requests(sender);
        } else if self.passwords.is_none() {
            return Ok(());
        }
        let shared = Arc::downgrade(&shared);
        std::thread::Builder::new().name("users".into()).spawn(move || self.run(&shared, &requests))?;
        Ok(())
    }

    fn run(&mut self, shared: &Weak<Shared>, requests: &Receiver<Arc<AclFileRequest>>) {
        loop {
            let received = requests.recv_timeout(RELOAD_INTERVAL);
            let Some(shared) = shared.upgrade() else { return };
            match received {
                Ok(request) => {
                    let outcome = match request.kind {
                        AclFileAction::Load => self.load(&shared.acl),
                        AclFileAction::Save => self.save(&shared.acl),
                    };
                    if outcome.is_ok() {
                        shared.users_changed(&[]);
                    }
                    *request.outcome.lock() = Some(outcome);
                    shared.hub.wake();
                    continue;
                }
                Err(RecvTimeoutError::Timeout) => {}
                // Without an ACL file there is no sender.
                Err(RecvTimeoutError::Disconnected) => std::thread::sleep(RELOAD_INTERVAL),
            }
            match self.read_into(&shared.acl) {
                Ok(true) => {
                    shared.users_changed(&[]);
                    tracing::info!("users or their passwords are others from now on");
                }
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "the users stay what they were"),
            }
        }
    }

    /// Reloads the users from the file, discarding local changes.
    fn load(&mut self, acl: &Acl) -> Result<(), UserFileError> {
        if let Some(file) = &mut self.acl {
            file.text = None;
        }
        self.read_into(acl).map(drop)
    }

    /// Writes all users to the file, replacing it atomically.
    fn save(&mut self, acl: &Acl) -> Result<(), UserFileError> {
        let Some(file) = &mut self.acl else { return Ok(()) };
        let mut text = acl.describe().join(&b'\n');
        text.push(b'\n');
        replace_file(&file.path, &text).map_err(UserFileError::Unwritable)?;
        file.text = Some(text);
        Ok(())
    }

    fn store_contents(&mut self, users: Option<Vec<u8>>, passwords: Option<Vec<u8>>) {
        if let Some(file) = &mut self.acl {
            file.text = users;
        }
        if let Some(file) = &mut self.passwords {
            file.text = passwords;
        }
    }
}

impl WatchedFile {
    fn read(&self) -> Result<Vec<u8>, UserFileError> {
        std::fs::read(&self.path)
            .map_err(|error| UserFileError::Unreadable { path: self.path.display().to_string(), error })
    }
}

fn replace_file(path: &Path, text: &[u8]) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.tmp", std::process::id()));
    let next = path.with_file_name(name);
    let written = std::fs::File::create(&next).and_then(|mut file| {
        file.write_all(text)?;
        file.sync_all()
    });
    written.and_then(|()| std::fs::rename(&next, path)).inspect_err(|_| {
        // Best effort: nothing reads the temporary file.
        let _ = std::fs::remove_file(&next);
    })
}

fn parse_passwords(text: &[u8], path: &Path) -> Result<Vec<PasswordDigest>, UserFileError> {
    let lines = text.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let digests: Vec<_> = lines.filter(|line| !line.is_empty()).map(digest).collect();
    if digests.is_empty() {
        // An emptied file must not turn authentication off.
        return Err(UserFileError::NoPassword { path: path.display().to_string() });
    }
    Ok(digests)
}

/// Parses lines of the form `user NAME rule…`, in any order, and skips empty ones. If the default user is not listed,
/// it has all permissions.
fn parse_users(
    text: &[u8],
    path: &Path,
    grants_all_channels: bool,
) -> Result<BTreeMap<Vec<u8>, Arc<User>>, UserFileError> {
    let mut users = BTreeMap::new();
    let mut errors = Vec::new();
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let line = line.trim_ascii();
        if line.is_empty() {
            continue;
        }
        let location = format!("{}:{}", path.display(), index.saturating_add(1));
        match parse_user(line, grants_all_channels) {
            Ok(user) if users.contains_key(&user.name) => {
                let name = String::from_utf8_lossy(&user.name).into_owned();
                errors.push(format!("WARNING: Duplicate user '{name}' found on line {}.", index.saturating_add(1)));
            }
            Ok(user) => drop(users.insert(user.name.clone(), Arc::new(user))),
            Err(why) => errors.push(format!("{location}{why}.")),
        }
    }
    if !errors.is_empty() {
        return Err(UserFileError::Wrong(errors.join(" ")));
    }
    users.entry(super::DEFAULT.to_vec()).or_insert_with(|| Arc::new(User::default_user()));
    Ok(users)
}

/// What is wrong with a line of the form `user NAME rule…`.
#[must_use]
pub fn user_line_problem(line: &str) -> Option<String> {
    Some(parse_user(line.as_bytes(), false).err()?.trim_start_matches([':', ' ']).to_owned())
}

fn parse_user(line: &[u8], grants_all_channels: bool) -> Result<User, String> {
    let words: Vec<&[u8]> = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
    let [keyword, name, rules @ ..] = words.as_slice() else {
        return Err(" should start with user keyword followed by the username".to_owned());
    };
    if !keyword.eq_ignore_ascii_case(b"user") {
        return Err(" should start with user keyword followed by the username".to_owned());
    }
    let mut user = User::new(name);
    let rules = merge_parentheses(rules).map_err(|from| {
        format!(": Unmatched parenthesis in selector definition '{}'", String::from_utf8_lossy(&from))
    })?;
    for rule in if grants_all_channels { super::with_all_channels(rules, true) } else { rules } {
        user.apply(&rule).map_err(|error| match error {
            super::RuleError::UnknownCommand => {
                format!(": Error in applying operation '{}': {error}", String::from_utf8_lossy(&rule))
            }
            error => format!(": {error}"),
        })?;
    }
    Ok(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Files {
        directory: PathBuf,
        acl: Acl,
    }

    impl Files {
        fn new(name: &str) -> Self {
            let directory = std::env::temp_dir().join(format!("ringmaster-users-{name}-{}", std::process::id()));
            std::fs::create_dir_all(&directory).unwrap();
            Self { directory, acl: Acl::default() }
        }

        fn path(&self, name: &str) -> PathBuf {
            self.directory.join(name)
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.path(name), text).unwrap();
        }

        fn admits(&self, user: &str, password: &str) -> bool {
            self.acl.authenticate(user.as_bytes(), password.as_bytes()).is_some()
        }
    }

    impl Drop for Files {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.directory);
        }
    }

    #[test]
    fn passwords_are_valid_from_when_the_file_is_read_again() {
        let test = Files::new("passwords");
        let mut files = UserFiles::new(None, Some(test.path("passwords")));
        let mut read = |text: &str| {
            test.write("passwords", text);
            files.read_into(&test.acl)
        };
        assert!(read("first\n").unwrap() && test.admits("default", "first"));
        assert!(!read("first\n").unwrap(), "nothing changed");
        assert!(
            read("first\nsecond\n").unwrap() && test.admits("default", "first") && test.admits("default", "second")
        );
        assert!(read("\n").is_err() && test.admits("default", "second"), "an empty file opens nothing");
        assert!(read("second").unwrap() && !test.admits("default", "first") && test.admits("default", "second"));
        std::fs::remove_file(test.path("passwords")).unwrap();
        assert!(files.read_into(&test.acl).is_err() && test.admits("default", "second"));
    }

    #[test]
    fn users_are_added_and_removed_with_the_file() {
        let test = Files::new("users");
        let mut files = UserFiles::new(Some(test.path("acl")), Some(test.path("passwords")));
        test.write("passwords", "secret\n");
        test.write("acl", "user default on nopass ~* &* +@all\nuser ann on >pw ~a* +get (+set ~b*)\n\n");
        assert!(files.read_into(&test.acl).unwrap());
        assert!(test.admits("ann", "pw") && test.admits("default", "secret"));
        assert!(!test.admits("default", "other"), "the file of passwords decides for the default user");
        test.acl.change_user(b"bob", |user| user.apply(b"on")).unwrap();
        assert!(!files.read_into(&test.acl).unwrap() && test.acl.user(b"bob").is_some(), "the file is as it was");
        files.save(&test.acl).unwrap();
        assert!(!files.read_into(&test.acl).unwrap(), "it was written by itself");
        test.write("acl", "\u{feff}user ann on >new +@all\r\n");
        assert!(files.read_into(&test.acl).unwrap());
        assert!(test.acl.user(b"bob").is_none() && test.admits("ann", "new") && !test.admits("ann", "pw"));
        files.load(&test.acl).unwrap();
        assert!(test.admits("default", "secret"));
    }

    #[test]
    fn a_file_with_errors_changes_nothing_and_reports_their_lines() {
        let path = Path::new("users.acl");
        let error = |text: &str| parse_users(text.as_bytes(), path, false).unwrap_err().to_string();
        let end = " WARNING: ACL errors detected, no change to the previously active ACL rules was performed";
        assert_eq!(
            error("user a on +foo\nuser b bar\n"),
            format!(
                "users.acl:1: Error in applying operation '+foo': Unknown command or category name in ACL. \
                 users.acl:2: Syntax error.{end}"
            )
        );
        assert_eq!(
            error("\n# a remark\n"),
            format!("users.acl:2 should start with user keyword followed by the username.{end}")
        );
        assert_eq!(error("user a on\nuser a off"), format!("WARNING: Duplicate user 'a' found on line 2.{end}"));
        assert!(error("user a on (+get").contains("Unmatched parenthesis"));
    }
}
