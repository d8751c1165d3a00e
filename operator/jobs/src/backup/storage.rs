//! Access to objects in an S3 bucket. Each error names its cause in the user's terms: credentials, permissions, bucket
//! or network.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt, RetryConfig};
use ringmaster_plan::backups::Location;

use super::Failure;
use super::transport::Transport;

/// The variable with certificate authorities to trust in addition to the system's, in PEM.
const CA_VARIABLE: &str = "RINGMASTER_S3_CA";
/// The variables that hold the region from a Job's Secret, in order of precedence. They override the region that EKS
/// injects.
const SECRET_REGION_VARIABLES: [&str; 2] = ["RINGMASTER_AWS_REGION", "RINGMASTER_AWS_DEFAULT_REGION"];
/// The variables that each authentication method needs. Without any of them, `object_store` would use the node's
/// instance role, which this namespace is not entitled to.
const AUTH_METHODS: [[&str; 2]; 3] = [
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    ["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"],
    ["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"];
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// How long a request is retried, unless the caller sets a shorter timeout.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The retry timeout for requests that should report a wrong endpoint quickly.
pub(super) const SHORT_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// High enough that the timeout always expires first, since no retry delay is shorter than 100 ms.
const RETRIES_MAX: usize = 3_000;

/// The environment variables with the S3 endpoint, region and credentials.
#[derive(Clone)]
pub struct Credentials(BTreeMap<String, String>);

impl Credentials {
    pub fn from_env() -> Self {
        Self::of(std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())))
    }

    /// Trims the values, because a Secret that was created from files has a newline after each one.
    pub(crate) fn of(variables: impl Iterator<Item = (String, String)>) -> Self {
        let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
        let mut all: BTreeMap<_, _> = trimmed.filter(|(_, value)| !value.is_empty()).collect();
        if let Some(region) = SECRET_REGION_VARIABLES.iter().find_map(|name| all.remove(*name)) {
            all.insert("AWS_REGION".to_owned(), region);
        }
        // Object Lock requires a checksum. It is sent by default only to AWS, because other servers may reject the
        // header.
        if ENDPOINT_VARIABLES.iter().all(|name| !all.contains_key(*name)) {
            all.entry("AWS_CHECKSUM_ALGORITHM".to_owned()).or_insert_with(|| "sha256".to_owned());
        }
        all.retain(|name, _| name.starts_with("AWS_") || name == CA_VARIABLE);
        Self(all)
    }

    fn check(&self) -> Result<(), Failure> {
        if !AUTH_METHODS.iter().any(|method| method.iter().all(|name| self.0.contains_key(*name))) {
            let message = "no credentials found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the ServiceAccount a role";
            return Err(Failure::new("CredentialsMissing", message));
        }
        // `object_store` puts these values into request headers and URLs without validating them.
        let is_invalid = |name: &str, value: &str| match name {
            _ if ENDPOINT_VARIABLES.contains(&name) => !value.parse::<hyper::Uri>().is_ok_and(|url| {
                matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some_and(|host| !host.is_empty())
            }),
            "AWS_REGION" | "AWS_DEFAULT_REGION" => {
                !value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            }
            "AWS_ACCESS_KEY_ID" | "AWS_SESSION_TOKEN" => !value.bytes().all(|byte| byte.is_ascii_graphic()),
            _ => false,
        };
        match self.0.iter().find(|(name, value)| is_invalid(name, value)) {
            Some((name, _)) if name.contains("ENDPOINT") => {
                Err(invalid(name, &"it must be a URL such as https://s3.example.com"))
            }
            Some((name, _)) => Err(invalid(name, &"it contains invalid characters")),
            None => Ok(()),
        }
    }
}

fn invalid(name: &str, why: &dyn std::fmt::Display) -> Failure {
    Failure::new("CredentialsInvalid", format!("{name} cannot be used: {why}"))
}

/// A client for one S3 bucket.
#[derive(Clone)]
pub(super) struct Storage(pub(super) AmazonS3);

/// The names of a folder's direct children.
pub(super) struct Listing {
    pub(super) folders: Vec<String>,
    pub(super) objects: Vec<String>,
}

impl Storage {
    /// Sends no request yet. Each request is retried for `retry_timeout`, but for five minutes at most.
    pub(super) fn open(bucket: &str, credentials: &Credentials, retry_timeout: Duration) -> Result<Self, Failure> {
        credentials.check()?;
        let transport = Transport::new(credentials.0.get(CA_VARIABLE).map(String::as_str));
        let backoff = BackoffConfig { max_backoff: RETRY_DELAY_MAX, ..BackoffConfig::default() };
        let mut builder = AmazonS3Builder::new()
            .with_http_connector(transport.map_err(|error| invalid(CA_VARIABLE, &error))?)
            .with_retry(RetryConfig {
                backoff,
                max_retries: RETRIES_MAX,
                retry_timeout: retry_timeout.min(RETRY_TIMEOUT),
            })
            // Not every S3-compatible server supports bulk deletion.
            .with_disable_bulk_delete(true);
        for (name, value) in &credentials.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        builder.with_bucket_name(bucket).build().map(Self).map_err(|error| invalid("an AWS_ variable", &error))
    }

    pub(super) async fn put(&self, location: &Location, bytes: Bytes) -> Result<(), Failure> {
        self.0
            .put(&path(location), bytes.into())
            .await
            .map(drop)
            .map_err(|error| storage_failure("write", location, &error))
    }

    /// Returns `None` if the bucket has no such object.
    pub(super) async fn get(&self, location: &Location) -> Result<Option<Bytes>, Failure> {
        match async { self.0.get(&path(location)).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(storage_failure("read", location, &error)),
        }
    }

    pub(super) async fn delete(&self, location: &Location) -> Result<(), Failure> {
        match self.0.delete(&path(location)).await {
            Err(error) if !is_not_found(&error) => Err(storage_failure("delete", location, &error)),
            _ => Ok(()),
        }
    }

    pub(super) async fn list(&self, location: &Location) -> Result<Listing, Failure> {
        let listed = self
            .0
            .list_with_delimiter(Some(&path(location)))
            .await
            .map_err(|error| storage_failure("list", location, &error))?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        Ok(Listing {
            folders: listed.common_prefixes.iter().filter_map(name).collect(),
            objects: listed.objects.iter().filter_map(|object| name(&object.location)).collect(),
        })
    }
}

fn path(location: &Location) -> Path {
    Path::from(location.path.as_str())
}

fn is_not_found(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && xml_element(&error.to_string(), "Code") != Some("NoSuchBucket")
}

/// Extracts an element's text from an S3 XML error response. `object_store` exposes the response only as part of its
/// error message.
fn xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Converts an `object_store` error. Of an S3 error response, it reports only the code and message, because the rest
/// echoes the request and its token.
pub(super) fn storage_failure(verb: &str, location: &Location, error: &object_store::Error) -> Failure {
    let text = error.to_string();
    let code = xml_element(&text, "Code");
    let reason = match (code, error) {
        (Some("NoSuchBucket"), _) => {
            return Failure::new("NoSuchBucket", format!("the object storage has no bucket {}", location.bucket));
        }
        (Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken"), _)
        | (_, object_store::Error::Unauthenticated { .. }) => "CredentialsRefused",
        (_, object_store::Error::PermissionDenied { .. }) => "AccessDenied",
        (None, _) if text.contains("HTTP error") => "StorageUnreachable",
        _ => "StorageFailed",
    };
    let why =
        code.map_or(text.clone(), |code| format!("{code}: {}", xml_element(&text, "Message").unwrap_or_default()));
    let remedies = [
        ("content-md5", " (for a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256)"),
        ("received redirect", " (set AWS_REGION to the bucket's region)"),
        ("unknownissuer", " (put the server's CA into RINGMASTER_S3_CA)"),
        ("marked as a ca", " (or put this certificate into RINGMASTER_S3_CA)"),
    ];
    let remedy =
        remedies.into_iter().find(|(pattern, _)| why.to_ascii_lowercase().contains(pattern)).unwrap_or_default().1;
    Failure::new(reason, format!("cannot {verb} {location}: {why}{remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_error(variables: &[(&str, &str)]) -> Option<String> {
        let credentials =
            Credentials::of(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        credentials.check().err().map(|failure| failure.to_string())
    }

    #[test]
    fn missing_or_malformed_credentials_are_reported_before_any_request() {
        let keys = [("AWS_ACCESS_KEY_ID", "id\n"), ("AWS_SECRET_ACCESS_KEY", "secret\n")];
        assert_eq!(check_error(&keys), None);
        assert!(check_error(&[]).unwrap().starts_with("CredentialsMissing"));
        assert!(check_error(&[keys[0], ("AWS_SECRET_ACCESS_KEY", "")]).unwrap().starts_with("CredentialsMissing"));
        for wrong in [("AWS_ENDPOINT_URL", "127.0.0.1:9"), ("AWS_REGION", "eu west"), ("AWS_SESSION_TOKEN", "a\nb")] {
            let text = check_error(&[keys[0], keys[1], wrong]).unwrap();
            assert!(text.starts_with(&format!("CredentialsInvalid: {}", wrong.0)), "{text}");
        }
    }

    fn variable(name: &str, given: &[(&str, &str)]) -> Option<String> {
        Credentials::of(given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))).0.remove(name)
    }

    #[test]
    fn the_region_of_the_secret_overrides_that_of_the_cluster() {
        let injected = ("AWS_REGION", "us-east-2");
        assert_eq!(variable("AWS_REGION", &[injected]).unwrap(), "us-east-2");
        for name in SECRET_REGION_VARIABLES {
            assert_eq!(variable("AWS_REGION", &[(name, "eu-west-1\n"), injected]).unwrap(), "eu-west-1");
        }
    }

    #[test]
    fn aws_gets_a_checksum_and_a_server_that_demands_one_is_explained() {
        assert_eq!(variable("AWS_CHECKSUM_ALGORITHM", &[]).unwrap(), "sha256");
        assert_eq!(variable("AWS_CHECKSUM_ALGORITHM", &[("AWS_ENDPOINT_URL", "http://s3.test")]), None);
        let source = "<Code>InvalidRequest</Code><Message>Content-MD5 is required</Message>".into();
        let failure = storage_failure(
            "write",
            &"s3://b/a".parse().unwrap(),
            &object_store::Error::Generic { store: "S3", source },
        );
        assert!(failure.message.contains("AWS_CHECKSUM_ALGORITHM=sha256"), "{failure}");
    }

    /// Connects to a mock server that returns 503 for the duration of `outage`.
    async fn flaky_storage(outage: Duration, retry_timeout: Duration) -> Storage {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let back_at = tokio::time::Instant::now() + outage;
        let answer = async move || match tokio::time::Instant::now() < back_at {
            true => hyper::StatusCode::SERVICE_UNAVAILABLE,
            false => hyper::StatusCode::OK,
        };
        tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(answer)).await });
        // Keeps the paused clock from jumping to a request's timeout.
        tokio::spawn(async {
            loop {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        let variables =
            [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "key"), ("AWS_ENDPOINT_URL", &endpoint)];
        let variables = variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        Storage::open("b", &Credentials::of(variables), retry_timeout).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_outlasts_an_outage_of_a_minute() {
        let storage = flaky_storage(Duration::from_secs(60), Duration::MAX).await;
        assert_eq!(storage.delete(&"s3://b/a".parse().unwrap()).await, Ok(()));
    }

    #[tokio::test]
    async fn a_longer_outage_is_reported_with_its_cause() {
        let storage = flaky_storage(Duration::from_secs(3_600), Duration::from_millis(200)).await;
        let failure = storage.delete(&"s3://b/a".parse().unwrap()).await.unwrap_err();
        assert!(failure.reason == "StorageFailed" && failure.message.contains("503"), "{failure}");
    }
}
