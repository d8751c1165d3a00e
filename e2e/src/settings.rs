//! What the environment says about how much is to be tested, and with which images. `../run` sets all of it.

use std::env;
use std::path::PathBuf;
use std::str::FromStr;

/// The namespace of everything that the tests make; the chart has one of its own.
pub const NAMESPACE: &str = "ringmaster-e2e";
/// The chart's release and its namespace.
pub const RELEASE: &str = "ringmaster";
pub const OPERATOR_NAMESPACE: &str = "ringmaster-system";

/// How much, how long and with what.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Keys that the shared cluster is filled with, and their values' size.
    pub keys: u64,
    pub value_bytes: u64,
    /// Acknowledged writes per second that the ledgers aim at, together.
    pub writes_per_s: u64,
    /// How long a control phase without any event lasts.
    pub control_s: u64,
    /// How long a quiet cluster is watched.
    pub quiet_s: u64,
    /// How long the sync of one shard of the shared cluster takes at least.
    pub sync_s: u64,
    /// Whether the ledgers' clients have the settings by which a request outlasts a crash.
    pub is_patient: bool,
    pub operator_image: String,
    pub node_image: String,
    pub ledger_image: String,
    /// SeaweedFS' program as `/weed`.
    pub s3_image: String,
    /// What `e2e/released` built of these releases, if the nodes have their images.
    pub newest_release: Option<Release>,
    pub first_release: Option<Release>,
    /// The repository.
    pub root: PathBuf,
    /// Where figures and logs of failures go.
    pub out: PathBuf,
    /// The API server's audit log, where the cluster's maker offers one.
    pub audit_log: Option<PathBuf>,
}

impl Settings {
    #[must_use]
    pub fn from_env() -> Self {
        // Where the tests were compiled may not be where they run: builds of several clones share one target folder.
        let compiled_in = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        let root = PathBuf::from(text("E2E_ROOT", compiled_in));
        Self {
            keys: number("E2E_KEYS", 1_000_000),
            value_bytes: number("E2E_VALUE_BYTES", 300),
            writes_per_s: number("E2E_WRITES_PER_S", 2_500),
            control_s: number("E2E_SECONDS", 20),
            quiet_s: number("E2E_QUIET_SECONDS", 60),
            sync_s: 6,
            is_patient: false,
            operator_image: text("E2E_OPERATOR_IMAGE", "localhost/ringmaster:e2e"),
            node_image: text("E2E_NODE_IMAGE", "localhost/ringmaster-node:e2e"),
            ledger_image: text("E2E_LEDGER_IMAGE", "localhost/ringmaster-ledger:e2e"),
            s3_image: text("E2E_S3_IMAGE", "localhost/seaweedfs:e2e"),
            newest_release: Release::from_env("E2E_RELEASED", "newest"),
            first_release: Release::from_env("E2E_FIRST_RELEASE", "first"),
            out: root.join("target/e2e/results"),
            root,
            audit_log: env::var_os("RINGMASTER_E2E_AUDIT_LOG").map(PathBuf::from),
        }
    }

    /// This version's chart with its images.
    #[must_use]
    pub fn chart(&self) -> Chart {
        Chart {
            folder: self.root.join("charts/ringmaster"),
            operator_image: self.operator_image.clone(),
            node_image: self.node_image.clone(),
        }
    }

    /// So slow that the sync of one of `shards` takes at least `sync_s`.
    #[must_use]
    pub fn sync_bytes_per_s(&self, shards: u64) -> u64 {
        (self.keys * self.value_bytes / shards / self.sync_s).max(64 << 10)
    }
}

/// A Helm chart, the operator's image, and the default image of members.
#[derive(Clone, Debug)]
pub struct Chart {
    pub folder: PathBuf,
    pub operator_image: String,
    pub node_image: String,
}

/// A released commit, as its users have it.
#[derive(Clone, Debug)]
pub struct Release {
    /// Holds its chart, its CRDs and its examples.
    pub folder: PathBuf,
    pub chart: Chart,
}

impl Release {
    /// `variable` names the folder, and begins the names of the variables for the images. `tag` is the default tag of those.
    fn from_env(variable: &str, tag: &str) -> Option<Self> {
        let folder = PathBuf::from(env::var_os(variable)?);
        let chart = Chart {
            folder: folder.join("charts/ringmaster"),
            operator_image: text(&format!("{variable}_OPERATOR_IMAGE"), &format!("localhost/ringmaster:{tag}")),
            node_image: text(&format!("{variable}_NODE_IMAGE"), &format!("localhost/ringmaster-node:{tag}")),
        };
        Some(Self { folder, chart })
    }

    /// The release's own `values.yaml`, for `helm -f`: every value that it had is then set explicitly.
    #[must_use]
    pub fn values(&self) -> String {
        self.chart.folder.join("values.yaml").to_string_lossy().into_owned()
    }
}

fn text(name: &str, otherwise: &str) -> String {
    env::var(name).unwrap_or_else(|_| otherwise.to_owned())
}

fn number<T: FromStr>(name: &str, otherwise: T) -> T {
    env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(otherwise)
}
