//! Tests that users who are created, changed or deleted at one member change at all members, because the ring stores
//! them.

use ringmaster_node::peer::ProposalOutcome;
use ringmaster_node::serve::UserFiles;
use ringmaster_ring::{Author, Command, UserRules, UsersChange};

use super::harness::{Client, Node, TIMEOUT, until_reply};
use super::shared_settings::PairWithFakeLeader;

const WRONGPASS: &str = "-WRONGPASS invalid username-password pair or user is disabled.";

/// Sends an ACL command, commits the resulting proposal, and returns the reply.
fn change(cluster: &mut PairWithFakeLeader, client: &mut Client, words: &str) -> String {
    client.send(&format!("ACL {words}"));
    cluster.decide_next();
    client.reply()
}

/// Sets the users that the `CacheCluster` defines.
fn set_resource_users(cluster: &mut PairWithFakeLeader, users: &[(&str, &str)]) {
    let users = users.iter().map(|(name, rules)| ((*name).to_owned(), UserRules((*rules).to_owned())));
    let if_version = cluster.ring().users.version;
    let author = Author::Resource;
    let change = UsersChange { if_version, author, users: users.collect(), deleted: Default::default() };
    let next = cluster.ring().apply(&Command::Users(change)).unwrap();
    cluster.publish(&next);
}

#[test]
fn a_user_created_at_one_member_can_log_in_at_all() {
    let mut cluster = PairWithFakeLeader::new();
    let mut here = cluster.pair.first.connect();
    let mut there = cluster.pair.second.connect();
    assert_eq!(change(&mut cluster, &mut here, "SETUSER ann on >old ~k* &* +@all"), "OK");
    until_reply(&mut there, "AUTH ann old", "OK");
    assert_eq!((there.ask("ACL WHOAMI"), there.ask("SET k v")), ("ann".into(), "OK".into()));
    assert_eq!(here.ask("ACL LIST"), there.ask("ACL LIST"));
    assert_eq!(here.ask("ACL GETUSER ann"), there.ask("ACL GETUSER ann"));
    // Rotate the password: both are valid for a while.
    let mut second = cluster.pair.second.connect();
    assert_eq!(change(&mut cluster, &mut second, "SETUSER ann >new"), "OK");
    until_reply(&mut here, "AUTH ann new", "OK");
    assert_eq!(cluster.pair.first.connect().ask("AUTH ann old"), "OK");
    assert_eq!(change(&mut cluster, &mut second, "SETUSER ann <old"), "OK");
    until_reply(&mut cluster.pair.first.connect(), "AUTH ann old", WRONGPASS);
    assert_eq!(there.ask("GET k"), "v", "a connection outlives its password");
    // Applications repeat their ACL SETUSER at each start, which must not cause a proposal.
    assert_eq!(second.ask("ACL SETUSER ann on >new ~k* &* +@all"), "OK");
    cluster.expect_no_proposal();
}

#[test]
fn a_user_deleted_at_one_member_is_deleted_at_all() {
    let mut cluster = PairWithFakeLeader::new();
    let mut admin = cluster.pair.first.connect();
    assert_eq!(change(&mut cluster, &mut admin, "SETUSER ann on nopass ~* +@all"), "OK");
    assert_eq!(change(&mut cluster, &mut admin, "SETUSER bob on nopass ~* +@all"), "OK");
    let mut ann = cluster.pair.second.connect();
    let mut bob = cluster.pair.first.connect();
    until_reply(&mut ann, "AUTH ann x", "OK");
    until_reply(&mut bob, "AUTH bob x", "OK");
    assert_eq!(change(&mut cluster, &mut admin, "DELUSER nobody ann"), "1");
    ann.expect_closed();
    assert_eq!(admin.ask("ACL DELUSER nobody"), "0");
    assert_eq!(admin.ask("ACL DELUSER default"), "-ERR The 'default' user cannot be removed");
    assert_eq!(change(&mut cluster, &mut bob, "DELUSER bob"), "1", "a user that deletes itself still gets the reply");
    bob.expect_closed();
    assert_eq!(admin.ask("ACL USERS"), "[default]");
    cluster.expect_no_proposal();
}

#[test]
fn a_new_member_has_the_users_before_it_serves_its_first_client() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    change(&mut cluster, &mut client, "SETUSER ann on >pw ~* &* +@all");
    change(&mut cluster, &mut client, "SETUSER default off");
    let users = cluster.ring().users.clone();
    let node = Node::with_first_ring(|_| {}, |ring| ring.users = users);
    let mut newcomer = node.connect();
    assert_eq!(newcomer.ask("GET k"), "-NOAUTH Authentication required.");
    assert_eq!((newcomer.ask("AUTH ann pw"), newcomer.ask("GET k")), ("OK".into(), "nil".into()));
}

#[test]
fn clients_cannot_change_users_that_the_resource_defines() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    set_resource_users(&mut cluster, &[("shop", "on nopass ~shop:* +@read")]);
    until_reply(&mut client, "ACL USERS", "[default shop]");
    for words in ["SETUSER shop +@all", "DELUSER shop"] {
        let refused = "-ERR the CacheCluster sets the user shop: change it there";
        assert_eq!(client.ask(&format!("ACL {words}")), refused);
    }
    assert_eq!(client.ask("ACL SETUSER shop on nopass +@read"), "OK", "that is what it has");
    assert_eq!(
        client.ask("ACL SETUSER other +nosuch").split(':').next(),
        Some("-ERR Error in ACL SETUSER modifier '+nosuch'")
    );
    cluster.expect_no_proposal();
}

#[test]
fn denying_a_command_of_a_newer_version_leaves_other_permissions_intact() {
    let mut cluster = PairWithFakeLeader::new();
    let rules = "on nopass ~k &* +@all -later -flushall (~a +get -later) (~b +get -@later)";
    set_resource_users(&mut cluster, &[("shop", rules), ("job", "on nopass ~* +@all -@later")]);
    let mut client = cluster.pair.first.connect();
    until_reply(&mut client, "AUTH shop x", "OK");
    assert_eq!(
        (client.ask("SET k v"), client.ask("GET k"), client.ask("GET a")),
        ("OK".into(), "v".into(), "nil".into())
    );
    for line in ["FLUSHALL", "GET b"] {
        let refused = client.ask(line);
        assert!(refused.starts_with("-NOPERM"), "{line}: {refused}");
    }
    until_reply(&mut client, "AUTH job x", WRONGPASS);
}

#[test]
fn anonymous_clients_are_disconnected_when_the_resource_disables_the_default_user() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    set_resource_users(&mut cluster, &[("shop", "on nopass ~* +@all")]);
    until_reply(&mut client, "ACL USERS", "[default shop]");
    let mut shop = cluster.pair.first.connect();
    assert_eq!(shop.ask("AUTH shop x"), "OK");
    let mut there = cluster.pair.second.connect();
    until_reply(&mut there, "AUTH shop x", "OK");
    set_resource_users(&mut cluster, &[("shop", "on nopass ~* +@all"), ("default", "off")]);
    client.expect_closed();
    assert_eq!(shop.ask("PING"), "PONG");
    until_reply(&mut there, "ACL LIST", &shop.ask("ACL LIST"));
    assert_eq!(cluster.pair.second.connect().ask("PING"), "-NOAUTH Authentication required.");
}

#[test]
fn two_concurrent_user_changes_both_succeed() {
    let mut cluster = PairWithFakeLeader::new();
    let mut one = cluster.pair.first.connect();
    let mut other = cluster.pair.second.connect();
    one.send("ACL SETUSER ann on >a");
    other.send("ACL SETUSER ann >b");
    let both = [(); 2].map(|()| cluster.proposals.recv_timeout(TIMEOUT).unwrap());
    both.into_iter().for_each(|proposal| cluster.decide(proposal));
    cluster.decide_next();
    assert_eq!((one.reply(), other.reply()), ("OK".into(), "OK".into()));
    for password in ["a", "b"] {
        // Neither password was lost.
        until_reply(&mut other, &format!("AUTH ann {password}"), "OK");
    }
}

#[test]
fn a_password_from_a_file_can_only_be_changed_in_the_file() {
    let folder = std::env::temp_dir().join(format!("ringmaster-shared-users-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("password"), "of-file\n").unwrap();
    let mut cluster = PairWithFakeLeader::new();
    for node in [&cluster.pair.first, &cluster.pair.second] {
        UserFiles::new(None, Some(folder.join("password"))).read_into(&node.shared.acl).unwrap();
    }
    std::fs::remove_dir_all(folder).unwrap();
    let mut client = cluster.pair.first.connect();
    let mut other = cluster.pair.second.connect();
    assert_eq!((client.ask("AUTH of-file"), other.ask("AUTH of-file")), ("OK".into(), "OK".into()));
    let refused = client.ask("ACL SETUSER default >mine");
    assert!(refused.starts_with("-ERR the passwords of 'default' stand in a file"), "{refused}");
    assert_eq!(change(&mut cluster, &mut client, "SETUSER default -flushall"), "OK");
    until_reply(&mut other, "FLUSHALL", "-NOPERM User default has no permissions to run the 'flushall' command");
    let mut next = cluster.pair.second.connect();
    assert_eq!((next.ask("PING"), next.ask("AUTH of-file")), ("-NOAUTH Authentication required.".into(), "OK".into()));
    assert!(!format!("{:?}", cluster.ring().users).contains('#'), "each member adds the file's");
}

#[test]
fn users_are_local_with_an_acl_file() {
    let cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    assert_eq!(client.ask("ACL SETUSER default on nopass ~* &* +@all"), "OK", "that is what everybody has");
    cluster.expect_no_proposal();

    let path = std::env::temp_dir().join(format!("ringmaster-shared-users-acl-{}", std::process::id()));
    std::fs::write(&path, "user cy on nopass ~* +@all\n").unwrap();
    UserFiles::new(Some(path.clone()), None).read_into(&cluster.pair.first.shared.acl).unwrap();
    std::fs::remove_file(path).unwrap();
    assert_eq!(client.ask("ACL SETUSER dan on"), "OK");
    assert_eq!(client.ask("ACL USERS"), "[cy dan default]");
    cluster.expect_no_proposal();
}

#[test]
fn acl_setuser_is_refused_until_the_member_has_a_ring() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    cluster.pair.first.forget_ring();
    let refused = "-ERR this member does not know yet who the users of its cluster are: try again";
    assert_eq!(client.ask("ACL SETUSER ann on nopass ~* +@all"), refused);
    assert_eq!(client.ask("ACL USERS"), "[default]");
}

#[test]
fn changes_of_users_are_refused_without_a_leader_and_in_transactions() {
    let cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    client.send("ACL SETUSER ann on").expect_silence();
    cluster.proposals.recv_timeout(TIMEOUT).unwrap().1(ProposalOutcome::Unknown);
    assert_eq!(client.reply(), "-ERR the ring has no leader at present: try again");
    for (line, reply) in [
        ("MULTI", "OK"),
        ("ACL SETUSER ann on", "QUEUED"),
        ("EXEC", "[-ERR Command 'acl|setuser' not allowed inside a transaction]"),
    ] {
        assert_eq!(client.ask(line), reply);
    }
    cluster.expect_no_proposal();
}

#[test]
fn a_user_who_revokes_its_own_acl_permission_still_gets_ok() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    client.send("ACL SETUSER default -@dangerous");
    // Apply the change before the client gets the proposal's outcome.
    let (command, answer) = cluster.proposals.recv_timeout(TIMEOUT).unwrap();
    let next = cluster.ring().apply(&command).unwrap();
    cluster.publish(&next);
    let refused = "-NOPERM User default has no permissions to run the 'acl|users' command";
    until_reply(&mut cluster.pair.first.connect(), "ACL USERS", refused);
    answer(ProposalOutcome::Applied(next.epoch));
    assert_eq!(client.reply(), "OK");
    assert!(client.ask("ACL SETUSER default +@all").starts_with("-NOPERM"));
    cluster.expect_no_proposal();
}
