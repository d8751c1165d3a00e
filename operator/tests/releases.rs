//! This version opens what each release has stored: `releases/README.md` describes the files.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use axum::http::Uri;
use ringmaster_ring::{FeatureLevel, Ring};
use ringmaster_testkit::http::Request;
use ringmaster_testkit::wait::Wait;
use tempfile::TempDir;

use crate::support::playground::{Playground, TIMEOUT};
use crate::support::stored::{ask, connect, copy_folder, folder_of, start_standalone};

/// Declares a module of tests for each release.
macro_rules! releases {
    ($($module:ident $commit:literal: $($check:ident)*;)*) => {$(
        mod $module {$(
            #[test]
            fn $check() {
                super::$check(&super::folder_of($commit));
            }
        )*}
    )*};
}

releases! {
    first_0_1_0 "d48204e": all_volumes_open;
    later_0_1_0 "d040f28": all_volumes_open either_copy_opens_alone the_backup_restores a_lost_volume_is_replaced;
    version_0_2_0 "ba11869d": all_volumes_open either_copy_opens_alone the_backup_restores;
    version_0_3_0 "00aee933": all_volumes_open either_copy_opens_alone the_backup_restores the_standalone_folder_opens;
    version_0_4_0 "d9a2ec27": all_volumes_open either_copy_opens_alone the_backup_restores the_standalone_folder_opens;
}

fn all_volumes_open(release: &Path) {
    let (playground, _volumes) = adopt(release, None);
    let ring = upgraded_ring(&playground);
    assert_eq!((ring.cluster.to_string().as_str(), ring.generation.0), (read(release, "uid").trim(), 1));
    let is_active = |name: &String| ring.members[&name.split('-').next().unwrap().parse().unwrap()].is_active();
    assert!(volumes(release).iter().all(is_active), "{}", playground.describe("a stored member was replaced"));
    assert_serves_the_data(&playground, release);
    playground.run(&["check"]);
}

/// With both copies, a sync from the other one would hide that a copy's files did not open.
fn either_copy_opens_alone(release: &Path) {
    let copies: Vec<_> = volumes(release).into_iter().filter(|name| name.ends_with("-0")).collect();
    assert_eq!(copies.len(), 2);
    for emptied in &copies {
        let (playground, _volumes) = adopt(release, Some(&format!("{emptied}/shard")));
        assert_serves_the_data(&playground, release);
    }
}

/// Until then, this version's members work in a ring at the stored level.
fn a_lost_volume_is_replaced(release: &Path) {
    let (playground, _volumes) = adopt(release, Some("1-0"));
    upgraded_ring(&playground);
    assert_serves_the_data(&playground, release);
}

fn the_backup_restores(release: &Path) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let backup = release.join("backup");
    // A restore only gets objects, which is all that this S3 server can do.
    let object = async move |uri: Uri| fs::read(backup.join(uri.path().rsplit('/').next().unwrap())).unwrap();
    runtime.spawn(axum::serve(listener, axum::Router::new().fallback(object)).into_future());
    let credentials = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "key"), ("AWS_ENDPOINT_URL", &endpoint)];
    let cluster = manifest_with(release, "restoreFrom: {url: 's3://backups/stored'}");
    let playground = Playground::start_with_variables(&cluster, &credentials);
    assert_replies(playground.status().ports.proxy.unwrap(), read(release, "values.txt").lines());
}

fn the_standalone_folder_opens(release: &Path) {
    let scratch = TempDir::with_prefix("ringmaster-").unwrap();
    let folder = scratch.path().join("data");
    copy_folder(&release.join("standalone"), &folder);
    let mut node = Command::new(env!("CARGO_BIN_EXE_ringmaster"));
    node.arg("node");
    let (_server, port) = start_standalone(node, &folder);
    assert_replies(port, read(release, "values.txt").lines().filter(|line| line.starts_with("default ")));
}

/// Starts a cluster with `adoptVolumesOf`, from a copy of the volumes that lacks the folder `lost`.
fn adopt(release: &Path, lost: Option<&str>) -> (Playground, TempDir) {
    let scratch = TempDir::with_prefix("ringmaster-").unwrap();
    let folder = scratch.path().join("volumes");
    copy_folder(&release.join("volumes"), &folder);
    lost.iter().for_each(|lost| fs::remove_dir_all(folder.join(lost)).unwrap());
    let cluster = manifest_with(release, &format!("adoptVolumesOf: '{}'", read(release, "uid").trim()));
    let variables = [("RINGMASTER_PLAYGROUND_VOLUMES", folder.to_str().unwrap())];
    let mut playground = Playground::start_with_variables(&cluster, &variables);
    // A bucket's connections are closed when its new CacheBucket takes it over.
    for rest in cluster.split("kind: CacheBucket\nmetadata: {name: ").skip(1) {
        playground.driver.wait_for_line(&format!("Bucket {}:", rest.split('}').next().unwrap())).unwrap();
    }
    (playground, scratch)
}

/// Waits until all three members are in sync, and their ring is at this version's level.
fn upgraded_ring(playground: &Playground) -> Ring {
    let members = playground.wait("three members in sync", |members| {
        members.len() == 3 && members.iter().all(|member| member.state == "InSync")
    });
    Wait::up_to(TIMEOUT).every_ms(100).until(playground.describe("this version's level"), || {
        let request = Request { method: "GET", path: "/v1/ring", headers: &[], body: b"" };
        let ring: Ring = serde_json::from_slice(&request.send(members[0].ports.http, TIMEOUT).ok()?.1).ok()?;
        (ring.feature_level == FeatureLevel::SUPPORTED).then_some(ring)
    })
}

fn assert_serves_the_data(playground: &Playground, release: &Path) {
    let port = playground.status().ports.proxy.unwrap();
    assert_replies(port, read(release, "ring.txt").lines().chain(read(release, "values.txt").lines()));
    assert_eq!(ask(port, "default 0 INCR written-now").unwrap(), "1");
}

/// Repeats each request of these lines, which have the form `REQUEST => REPLY`.
fn assert_replies<'a>(port: u16, lines: impl Iterator<Item = &'a str>) {
    for line in lines {
        let (request, reply) = line.split_once(" => ").unwrap();
        let user = request.split(' ').next().unwrap();
        Wait::up_to(TIMEOUT).every_ms(50).until(format!("the user {user}"), || connect(port, user, "0"));
        assert_eq!(ask(port, request).unwrap_or_else(|error| error.to_string()), reply, "{request:.100}");
    }
}

/// The release's manifest with one more field in the cluster's spec. The first release stored no keys, and its
/// playground had no passwords, so it gets the second one's manifest and may start empty.
fn manifest_with(release: &Path, field: &str) -> String {
    let with = |manifest: String, field: &str| manifest.replacen("spec:\n", &format!("spec:\n  {field}\n"), 1);
    let own = Some(read(release, "cluster.yaml")).filter(|manifest| manifest.contains("storage:"));
    let borrowed = || with(read(&folder_of("d040f28"), "cluster.yaml"), "consistency: {onDataLoss: StartEmpty}");
    with(own.unwrap_or_else(borrowed), field)
}

fn volumes(release: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(release.join("volumes")).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn read(release: &Path, name: &str) -> String {
    fs::read_to_string(release.join(name)).unwrap()
}
