//! Decides which files of a folder are imported, and in which order. Like Redis, it prefers an append-only file to a
//! snapshot.

use std::io::Read;

use ringmaster_engine::BadRdb;
use ringmaster_replay::part_names;

use super::format;
use super::listing::{self, File, Listing};
use crate::backup::{Failure, is_data_name, normalized_name};
use crate::bridge::check::format_list;
use crate::bridge::loader::blocking;
use crate::bridge::{Bridge, Origin};

const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// An append-only file that is this much older than an RDB file is outdated: a server leaves the file behind when AOF
/// is turned off. Copying a folder, which changes modification times, takes less than this.
const OUTDATED_AFTER_S: i64 = 3_600;
/// The suffixes of files in a server's folder that hold no data.
const NON_DATA_SUFFIXES: [&str; 9] =
    [".acl", ".conf", ".log", ".md5", ".pid", ".sha256", ".sock", ".ds_store", "lost+found"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FileRole {
    /// The user named this file, so its contents decide how it is read.
    Explicit,
    Snapshot,
    /// An append-only file, or a part of one.
    AppendOnly,
}

/// Returns the files to import, at least one. A warning lists the files that are left out.
pub(super) async fn choose(bridge: &Bridge) -> Result<(FileRole, Vec<File>), Failure> {
    let origin = &bridge.task.origin;
    let path = match origin {
        Origin::Local(path) => path.display().to_string(),
        Origin::Bucket(url, _) => url.clone(),
        Origin::Server(..) => return Err(Failure::new("InvalidSpec", "a server has no files to import")),
    };
    let Listing { mut files, other_folders } = listing::list(origin, &path).await?;
    if let [file] = &files[..]
        && file.name == path
    {
        if normalized_name(&path).ends_with(".incr.aof") {
            return Err(format::partial_aof_error());
        }
        if !is_manifest(file) {
            return Ok((FileRole::Explicit, files));
        }
        let folder = Some(folder_of(file)).filter(|folder| !folder.is_empty()).unwrap_or("./");
        let mut siblings = listing::list(origin, folder).await?.files;
        return Ok((FileRole::AppendOnly, take_parts(file, folder, &mut siblings).await?));
    }
    let (role, chosen) = take_data_files(&path, &mut files).await?;
    let ignored = files.into_iter().filter(|file| file.bytes > 0).map(|file| file.name).chain(other_folders);
    let ignored =
        ignored.filter(|name| !NON_DATA_SUFFIXES.iter().any(|suffix| normalized_name(name).ends_with(suffix)));
    if let Some(ignored) = format_list(ignored) {
        let kind = if role == FileRole::AppendOnly { "append-only file" } else { "RDB files" };
        bridge.warn(format!("The import reads the folder's {kind}, and leaves out: {ignored}."));
    }
    Ok((role, chosen))
}

/// Removes the files to import from a folder's `files`, and returns them.
async fn take_data_files(folder: &str, files: &mut Vec<File>) -> Result<(FileRole, Vec<File>), Failure> {
    let mut logs = Vec::new();
    for manifest in files.extract_if(.., |file| is_manifest(file)).collect::<Vec<_>>() {
        logs.push(take_parts(&manifest, folder_of(&manifest), files).await?);
    }
    if logs.is_empty() && files.iter().any(|file| is_data_name(&file.name) && is_part_name(&file.name)) {
        return Err(format::partial_aof_error());
    }
    let is_whole = |file: &File, suffix| {
        is_data_name(&file.name) && normalized_name(&file.name).ends_with(suffix) && !is_part_name(&file.name)
    };
    logs.extend(files.extract_if(.., |file| is_whole(file, ".aof") && file.bytes > 0).map(|file| vec![file]));
    let snapshots = || files.iter().filter(|file| is_whole(file, ".rdb"));
    let [saved_s, appended_s] =
        [snapshots().map(|file| file.modified_s).max(), logs.iter().flatten().map(|file| file.modified_s).max()];
    let is_log_current = saved_s.zip(appended_s).is_none_or(|(saved, appended)| {
        saved.zip(appended).is_some_and(|(saved, appended)| saved - appended < OUTDATED_AFTER_S)
    });
    match (logs.pop(), logs.len(), snapshots().count()) {
        (None, _, 0) => {
            let message = format!("{folder} is neither a file nor a folder with RDB files or an append-only file");
            Err(Failure::new("RdbMissing", message))
        }
        (None, ..) => Ok((FileRole::Snapshot, files.extract_if(.., |file| is_whole(file, ".rdb")).collect())),
        (Some(parts), 0, 0 | 1) if is_log_current => Ok((FileRole::AppendOnly, parts)),
        (Some(_), 0, 1) if saved_s == Some(None) => {
            let message = format!(
                "{folder} has an append-only file and an RDB file, and S3 cannot tell which is newer: name the RDB file, or the append-only file's folder if the server had `appendonly yes`"
            );
            Err(Failure::new("NotRdb", message))
        }
        // Several servers' files cannot be combined with an append-only file. Replaying one server's flush, or its
        // deletion of a key that it had migrated, would erase another server's keys.
        (Some(_), ..) => {
            let message = format!(
                "{folder} has an append-only file beside the files of other servers, or a newer RDB file: name the file or folder to import, or keep only the RDB files"
            );
            Err(Failure::new("NotRdb", message))
        }
    }
}

/// The file's folder, with a trailing slash unless it is empty.
fn folder_of(file: &File) -> &str {
    file.name.trim_end_matches(|c| c != '/')
}

/// Servers name the parts of an append-only file `NAME.SEQUENCE.base.rdb`, `.base.aof` and `.incr.aof`.
fn is_part_name(path: &str) -> bool {
    let name = normalized_name(path);
    let stem = [".base.rdb", ".base.aof", ".incr.aof"].iter().find_map(|suffix| name.strip_suffix(suffix));
    stem.and_then(|stem| stem.rsplit_once('.')).is_some_and(|(_, sequence)| sequence.parse::<u64>().is_ok())
}

fn is_manifest(file: &File) -> bool {
    is_data_name(&file.name) && normalized_name(&file.name).ends_with(".manifest")
}

/// Removes the files that a manifest lists from `files`, and returns them. They may have been compressed since.
async fn take_parts(manifest: &File, folder: &str, files: &mut Vec<File>) -> Result<Vec<File>, Failure> {
    let (input, download) = manifest.open().await?;
    let read = blocking(move || {
        let mut text = Vec::new();
        format::decompress(input)?.take(MANIFEST_BYTES_MAX).read_to_end(&mut text).map_err(BadRdb::Io)?;
        Ok(part_names(&text))
    });
    let unreadable = || Failure::new("RdbDamaged", format!("{} is no manifest of an append-only file", manifest.name));
    let names = tokio::try_join!(download, read)?.1.ok_or_else(unreadable)?;
    let take = |name: String| {
        let path = format!("{folder}{name}");
        let at = files
            .iter()
            .position(|file| file.name.starts_with(&path) && normalized_name(&file.name) == normalized_name(&path));
        let message = || format!("{path} is missing, which is a part of the append-only file {}", manifest.name);
        at.map(|at| files.remove(at)).ok_or_else(|| Failure::new("RdbMissing", message()))
    };
    names.into_iter().map(take).collect()
}

#[cfg(test)]
mod tests {
    use super::is_part_name;

    #[test]
    fn only_a_servers_own_pattern_names_a_part_of_an_append_only_file() {
        assert!(["data/appendonly.aof.1.base.rdb", "a.12.incr.aof.gz", "a.2.base.aof"].into_iter().all(is_part_name));
        assert!(!["data.base.rdb", "my.data.base.rdb", "a.1.base.old.rdb", "a.incr.rdb"].into_iter().any(is_part_name));
    }
}
