//! An S3 server (SeaweedFS) on loopback. Tests inspect and corrupt its objects through its filer interface, which needs
//! no credentials.

use ringmaster_testkit::http::Request;
use ringmaster_testkit::ports::free_ports;
use ringmaster_testkit::process::KillOnDrop;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

pub struct S3 {
    process: KillOnDrop,
    _folder: TempDir,
    port: u16,
}

impl S3 {
    /// Starts a server that has the bucket `backups`.
    pub fn start() -> Self {
        let found = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/seaweedfs")).output().unwrap();
        assert!(found.status.success(), "{}", String::from_utf8_lossy(&found.stderr));
        let port = free_ports(10);
        let folder = TempDir::with_prefix("ringmaster-s3-").unwrap();
        let user = json!({"name": "jobs", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Read", "Write", "List"]});
        std::fs::write(folder.path().join("users.json"), json!({ "identities": [user] }).to_string()).unwrap();
        let ports = ["s3", "filer", "master", "volume"].into_iter().zip((port..).step_by(2));
        let process =
            Command::new(String::from_utf8(found.stdout).unwrap().trim())
                .args([
                    "server",
                    "-dir=.",
                    "-ip=127.0.0.1",
                    "-ip.bind=127.0.0.1",
                    "-master.peers=none",
                    "-master.telemetry=false",
                ])
                .args([
                    "-s3",
                    "-s3.config=users.json",
                    "-s3.port.iceberg=0",
                    "-master.volumeSizeLimitMB=256",
                    "-volume.max=32",
                ])
                .args(ports.flat_map(|(part, port)| {
                    [format!("-{part}.port={port}"), format!("-{part}.port.grpc={}", port + 1)]
                }))
                .current_dir(&folder)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap();
        let s3 = Self { process: KillOnDrop(process), _folder: folder, port };
        Wait::up_to(TIMEOUT).every_ms(100).until("the S3 server", || TcpStream::connect(("127.0.0.1", port)));
        s3.request("POST", "", b"");
        s3
    }

    pub fn credentials(&self) -> BTreeMap<&'static str, String> {
        let endpoint = format!("http://127.0.0.1:{}", self.port);
        [("AWS_ACCESS_KEY_ID", "id".into()), ("AWS_SECRET_ACCESS_KEY", "secret".into()), ("AWS_ENDPOINT_URL", endpoint)]
            .into()
    }

    pub fn signal(&self, name: Signal) {
        self.process.signal(name);
    }

    /// Sends a request for an object or a folder in the bucket.
    pub fn request(&self, method: &str, path: &str, body: &[u8]) -> Vec<u8> {
        http(self.port + 2, method, &format!("/buckets/backups/{path}"), body)
    }

    /// The names in a folder.
    pub fn list(&self, folder: &str) -> Vec<String> {
        let listed: Value =
            serde_json::from_slice(&self.request("GET", &format!("{folder}/"), b"")).unwrap_or_default();
        let entries = listed["Entries"].as_array().into_iter().flatten();
        entries.map(|entry| entry["FullPath"].as_str().unwrap().rsplit('/').next().unwrap().to_owned()).collect()
    }
}

/// Sends a request, and returns the response's body whatever its status.
pub fn http(port: u16, method: &str, path: &str, body: &[u8]) -> Vec<u8> {
    let headers = [("accept", "application/json"), ("content-type", "application/octet-stream")];
    let headers = if body.is_empty() { &headers[..1] } else { &headers[..] };
    Request { method, path, headers, body }.send(port, TIMEOUT).unwrap().1
}
