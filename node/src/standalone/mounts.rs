//! Finds what a Compose file has mounted for Bitnami's or Redis Stack's image, which use those paths unasked.

use std::path::{Path, PathBuf};

use super::directives::setting_variable;

/// For tests: the folder that stands for the container's root.
const ROOT_VARIABLE: &str = "RINGMASTER_TEST_ROOT";
/// Whole configuration files. The first one that exists is read.
const CONFIG_FILES: [&str; 5] = [
    "opt/bitnami/redis/mounted-etc/redis.conf",
    "opt/bitnami/valkey/mounted-etc/valkey.conf",
    "opt/bitnami/redis/etc/redis.conf",
    "opt/bitnami/valkey/etc/valkey.conf",
    "redis-stack.conf",
];
const OVERRIDES_FILES: [&str; 2] =
    ["opt/bitnami/redis/mounted-etc/overrides.conf", "opt/bitnami/valkey/mounted-etc/overrides.conf"];

pub(super) fn config_file() -> Option<PathBuf> {
    first_existing(&CONFIG_FILES)
}

/// The file that Bitnami's image includes at the end of its configuration.
pub(super) fn overrides_file() -> anyhow::Result<Option<PathBuf>> {
    let named = setting_variable("OVERRIDES_FILE")?.map(|(_, path)| path.into());
    Ok(named.or_else(|| first_existing(&OVERRIDES_FILES)))
}

/// Whether the settings were written for Bitnami's own configuration file, which has `appendonly yes`.
pub(super) fn appends_by_default() -> anyhow::Result<bool> {
    let is_for_bitnami = overrides_file()?.is_some() || setting_variable("EXTRA_FLAGS")?.is_some();
    Ok(is_for_bitnami && config_file().is_none())
}

/// The folder in which Bitnami's image keeps its data, if a variable names it or a volume is mounted there.
pub(super) fn bitnami_data_dir() -> anyhow::Result<Option<PathBuf>> {
    let named = setting_variable("DATA_DIR")?.map(|(_, path)| path.into());
    let of_valkey = first_existing(&["bitnami/valkey"]).map(|volume| volume.join("data"));
    let of_redis = first_existing(&["bitnami"]).map(|volume| volume.join("redis/data"));
    Ok(named.or(of_valkey).or(of_redis))
}

/// Whether this is the `--dir` that our own image sets.
pub(super) fn is_image_dir(dir: &Path) -> bool {
    dir == root().join("data")
}

fn first_existing(paths: &[&str]) -> Option<PathBuf> {
    // A path that this user may not even look at counts, so that reading it fails with an error.
    let may_exist = |path: &PathBuf| path.try_exists().unwrap_or(true);
    paths.iter().map(|path| root().join(path)).find(may_exist)
}

fn root() -> PathBuf {
    std::env::var_os(ROOT_VARIABLE).map_or_else(|| "/".into(), PathBuf::from)
}
