//! Reads the size of the tests and the images to use from environment variables, which `../run` sets.

use std::env;
use std::path::PathBuf;
use std::str::FromStr;

/// The namespace of everything that the tests create. The chart has its own.
pub const NAMESPACE: &str = "ringmaster-e2e";
/// The chart's release and its namespace.
pub const RELEASE: &str = "ringmaster";
pub const OPERATOR_NAMESPACE: &str = "ringmaster-system";

/// The load, durations and images of the tests.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of keys preloaded into the shared cluster, and the size of their values.
    pub keys: u64,
    pub value_bytes: u64,
    /// The target rate of acknowledged writes for all ledgers together.
    pub writes_per_s: u64,
    /// How long a control phase without any event lasts.
    pub control_s: u64,
    /// How long an idle cluster is monitored.
    pub quiet_s: u64,
    /// The minimum duration of a full sync of one shard of the shared cluster.
    pub sync_s: u64,
    /// Whether the ledgers' client libraries are configured to retry for long enough to ride out a crash.
    pub has_long_retries: bool,
    pub operator_image: String,
    pub node_image: String,
    pub ledger_image: String,
    /// An image with the SeaweedFS binary at `/weed`.
    pub s3_image: String,
    /// The release that `e2e/released` has built, if the nodes have its images.
    pub newest_release: Option<Release>,
    /// The root of the repository.
    pub root: PathBuf,
    /// The directory for measurements and failure logs.
    pub out: PathBuf,
    /// The API server's audit log, if the tool that created the cluster provides one.
    pub audit_log: Option<PathBuf>,
}

impl Settings {
    #[must_use]
    pub fn from_env() -> Self {
        // The tests may run in another clone than the one they were compiled in, because clones share one target
        // folder.
        let compiled_in = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        let root = PathBuf::from(text("E2E_ROOT", compiled_in));
        Self {
            keys: number("E2E_KEYS", 1_000_000),
            value_bytes: number("E2E_VALUE_BYTES", 300),
            writes_per_s: number("E2E_WRITES_PER_S", 2_500),
            control_s: number("E2E_SECONDS", 20),
            quiet_s: number("E2E_QUIET_SECONDS", 60),
            sync_s: 6,
            has_long_retries: false,
            operator_image: text("E2E_OPERATOR_IMAGE", "localhost/ringmaster:e2e"),
            node_image: text("E2E_NODE_IMAGE", "localhost/ringmaster-node:e2e"),
            ledger_image: text("E2E_LEDGER_IMAGE", "localhost/ringmaster-ledger:e2e"),
            s3_image: text("E2E_S3_IMAGE", "localhost/seaweedfs:e2e"),
            newest_release: Release::from_env(),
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

    /// A sync rate at which copying one of `shards` shards takes at least `sync_s`.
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

impl Chart {
    /// The argument of `helm --set` that selects the images.
    #[must_use]
    pub fn image_values(&self) -> String {
        let images = [("operator", &self.operator_image), ("node", &self.node_image)].map(|(part, image)| {
            let (repository, tag) = image.rsplit_once(':').unwrap_or((image, "latest"));
            format!("image.{part}.repository={repository},image.{part}.tag={tag}")
        });
        images.join(",")
    }
}

/// The artifacts of a released commit.
#[derive(Clone, Debug)]
pub struct Release {
    /// Holds the release's chart, CRDs and examples.
    pub folder: PathBuf,
    pub chart: Chart,
}

impl Release {
    fn from_env() -> Option<Self> {
        let folder = PathBuf::from(env::var_os("E2E_RELEASED")?);
        let chart = Chart {
            folder: folder.join("charts/ringmaster"),
            operator_image: text("E2E_RELEASED_OPERATOR_IMAGE", "localhost/ringmaster:newest"),
            node_image: text("E2E_RELEASED_NODE_IMAGE", "localhost/ringmaster-node:newest"),
        };
        Some(Self { folder, chart })
    }

    /// The release's own `values.yaml`. Passing it to `helm -f` sets every value of that release explicitly.
    #[must_use]
    pub fn values(&self) -> String {
        self.chart.folder.join("values.yaml").to_string_lossy().into_owned()
    }
}

fn text(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}

fn number<T: FromStr>(name: &str, default: T) -> T {
    env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}
