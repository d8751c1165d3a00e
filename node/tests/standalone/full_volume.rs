//! Runs the server on a volume that fills up.

use std::path::PathBuf;

use super::*;

/// A tmpfs in a mount namespace of its own, which ends with its process.
struct Volume {
    path: PathBuf,
    _owner: KillOnDrop,
    _mount_point: TempDir,
}

impl Volume {
    fn new() -> Self {
        let mount_point = TempDir::new().unwrap();
        let script = r#"mount -t tmpfs -o size=64m none "$0" && touch "$0/mounted" && exec sleep 600"#;
        let owner = Command::new("unshare").args(["-rm", "sh", "-c", script]).arg(mount_point.path()).spawn().unwrap();
        let path = PathBuf::from(format!("/proc/{}/root{}", owner.id(), mount_point.path().display()));
        let mut owner = KillOnDrop(owner);
        until("the volume", || {
            assert_eq!(owner.try_wait().unwrap(), None, "this test needs user namespaces");
            path.join("mounted").exists()
        });
        Self { path, _owner: owner, _mount_point: mount_point }
    }
}

fn stop(server: Server) {
    server.process.signal(Signal::TERM);
    server.assert_exits();
}

#[test]
fn on_a_full_volume_it_serves_its_data_or_exits() {
    let volume = Volume::new();
    let server = Server::start(&[&dir_flag(&volume.path)]);
    let () = server.client().set("key", 1).unwrap();
    stop(server);
    assert!(std::fs::write(volume.path.join("other"), vec![0; 64 << 20]).is_err());
    // The first starts succeed, while the last block of the ring's log has room.
    let has_exited = (0..20).any(|_| {
        let port = free_ports(3);
        let mut process = KillOnDrop(command(port, &["standalone", &dir_flag(&volume.path)]).spawn().unwrap());
        let exit = until("an outcome", || process.try_wait().unwrap().map(Some).or(is_healthy(port).then_some(None)));
        match exit {
            Some(status) => assert_eq!(status.code(), Some(1)),
            None => {
                let server = Server { process, port, scratch: TempDir::new().unwrap() };
                assert_eq!(server.client().get::<_, u8>("key").unwrap(), 1);
            }
        }
        exit.is_some()
    });
    assert!(has_exited);
    std::fs::remove_file(volume.path.join("other")).unwrap();
    assert_eq!(Server::start(&[&dir_flag(&volume.path)]).client().get::<_, u8>("key").unwrap(), 1);
}

#[test]
fn a_volume_that_the_log_has_filled_takes_writes_again_after_a_flush() {
    let volume = Volume::new();
    let server = Server::start(&[&dir_flag(&volume.path)]);
    let mut client = server.client();
    let has_problem = || server.get::<MemberStatus>("/v1/status").storage.unwrap().problem.is_some();
    let mut value = vec![0_u8; 1 << 20];
    for key in 0..70 {
        rand::Rng::fill(&mut rand::thread_rng(), &mut value[..]);
        if let Err(error) = client.set::<_, _, ()>(key, &value) {
            assert_eq!(error.code(), Some("MISCONF"));
        }
    }
    until("a full volume", has_problem);
    redis::cmd("FLUSHALL").exec(&mut client).unwrap();
    until("a working disk", || client.set::<_, _, ()>("new", 1).is_ok());
    stop(server);
    assert_eq!(Server::start(&[&dir_flag(&volume.path)]).client().keys::<_, Vec<String>>("*").unwrap(), ["new"]);
}

#[test]
fn on_a_full_volume_it_refuses_writes_and_its_exit_status_reports_the_unsaved_ones() {
    let volume = Volume::new();
    let mut server = Server::start(&[&dir_flag(&volume.path)]);
    let mut client = server.client();
    assert!(std::fs::write(volume.path.join("other"), vec![0; 64 << 20]).is_err());
    let refusal = until("a refusal", || client.set::<_, _, ()>("key", 1).err());
    assert_eq!(refusal.code(), Some("MISCONF"));
    assert_eq!(client.get::<_, u8>("key").unwrap(), 1);
    server.process.signal(Signal::TERM);
    assert_eq!(until("the exit", || server.process.try_wait().unwrap()).code(), Some(1));
}
