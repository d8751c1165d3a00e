//! Tests ACL users with real processes: a user created at one member exists at all members, also after restarts, and
//! passwords are not disclosed.

use crate::support::nodes::{Node, TOKEN, cluster, folder, formation, until};
use ringmaster_ring::{FeatureLevel, Formation, MemberStatus, UserRules};

const PASSWORD: &str = "open-sesame";
/// The SHA-256 of `PASSWORD`.
const DIGEST: &str = "d7ecdf25eaf3deba0f2628771dbdd22d4138ab6cf38f91ed02a2ca0dec7c8ab7";

#[test]
fn a_user_created_at_one_member_exists_at_all_also_after_a_restart() {
    let (_folder, mut nodes) = cluster("users", 0);
    nodes[1].until_reply(&["ACL", "SETUSER", "ann", "on", &format!(">{PASSWORD}"), "~*", "+@all"], "+OK");
    nodes.iter().for_each(|node| node.until_reply(&["AUTH", "ann", PASSWORD], "+OK"));
    nodes[0].restart();
    let refused = "-WRONGPASS invalid username-password pair or user is disabled.";
    until("it to come back", || nodes[0].command(&["PING"]));
    assert_eq!(nodes[0].command(&["AUTH", "ann", PASSWORD]).as_deref(), Some("+OK"), "it knew her when it came back");
    nodes[0].until_reply(&["ACL", "DELUSER", "ann"], ":1");
    nodes.iter().for_each(|node| node.until_reply(&["AUTH", "ann", PASSWORD], refused));
}

#[test]
fn passwords_and_their_hashes_are_not_disclosed_without_the_rings_secret() {
    let (folder, mut nodes) = cluster("users-told", 0);
    let log = folder.path().join("log");
    nodes[1].restart_with_debug_log(&log);
    nodes[1].until_reply(&["ACL", "SETUSER", "ann", "on", &format!(">{PASSWORD}"), "~*", "+@all"], "+OK");
    nodes[1].until_reply(&["AUTH", "ann", PASSWORD], "+OK");
    nodes[1].until_reply(&["AUTH", "bob", PASSWORD], "-WRONGPASS invalid username-password pair or user is disabled.");
    for node in &nodes {
        until("the digest, which the operator needs", || {
            node.request_as(TOKEN, "GET", "/v1/ring", "").filter(|ring| ring.0 == 200 && ring.1.contains(DIGEST))
        });
        for path in ["/v1/ring", "/v1/rings", "/v1/status", "/metrics", "/readyz", "/v1/digests"] {
            let (_, body) = node.request_as("guessed", "GET", path, "").unwrap();
            assert!(!body.contains(DIGEST) && !body.contains(PASSWORD) && !body.contains("ann"), "{path}: {body}");
        }
    }
    nodes[1].kill();
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("started") && !log.contains(DIGEST) && !log.contains(PASSWORD), "{log}");
}

#[test]
fn a_member_tells_the_operator_when_the_ring_changes_and_which_passwords_it_accepts() {
    let (_folder, nodes) = cluster("users-asked", 0);
    let accepts = |token, digest| nodes[1].request_as(token, "POST", "/v1/accepts", digest).unwrap().0;
    let other = "0".repeat(64);
    assert_eq!([accepts(TOKEN, &other), accepts("guessed", &other)], [204, 401]);
    let known = nodes[1].status().ring_epoch.unwrap();
    let path = format!("/v1/status?generation=1&after={known}");
    std::thread::scope(|scope| {
        let poll = scope.spawn(|| until("a response", || nodes[1].get::<MemberStatus>(&path)));
        std::thread::sleep(std::time::Duration::from_millis(300));
        nodes[0].until_reply(&["ACL", "SETUSER", "default", &format!(">{PASSWORD}")], "+OK");
        assert!(poll.join().unwrap().ring_epoch > Some(known));
    });
    until("the password", || (accepts(TOKEN, &other) == 403).then_some(()));
    assert_eq!(accepts(TOKEN, DIGEST), 204);
}

#[test]
fn a_ring_formed_with_the_default_user_off_never_admits_anonymous_clients() {
    let folder = folder("users-first");
    let nodes = [1, 2].map(|member| Node::start(&folder, member, Some(0), ""));
    let users = [("default", "off".to_owned()), ("ann", format!("on #{DIGEST} ~* +@all"))];
    let users = users.map(|(name, rules)| (name.to_owned(), UserRules(rules))).into();
    let formation = Formation { users, ..formation(&nodes) };
    std::thread::scope(|scope| {
        scope.spawn(|| nodes[0].form(&formation));
        until("a password to be asked for", || {
            let answer = nodes[0].command(&["ACL", "SETUSER", "early", "on", "nopass"]).unwrap_or_default();
            assert_ne!(answer, "+OK");
            answer.starts_with("-NOAUTH")
        });
    });
    assert_eq!(nodes[0].command(&["AUTH", "ann", PASSWORD]).as_deref(), Some("+OK"));
}

#[test]
fn with_a_password_callers_without_the_token_get_keyed_digests() {
    let (_folder, nodes) = cluster("users-digests", 3);
    nodes[1].until("the feature level", |ring| ring.feature_level == FeatureLevel::SUPPORTED);
    let digests = |node: &Node, token: &str| {
        let (status, body) = node.request_as(token, "GET", "/v1/digests", "").unwrap();
        assert_eq!(status, 200);
        serde_json::from_str::<serde_json::Value>(&body).unwrap()["digests"].as_object().unwrap().clone()
    };
    let plain = digests(&nodes[0], "guessed");
    assert_eq!((plain.len(), &plain), (3, &digests(&nodes[0], TOKEN)));
    nodes[0].until_reply(&["ACL", "SETUSER", "default", &format!(">{PASSWORD}")], "+OK");
    let keyed = digests(&nodes[0], "guessed");
    assert!(keyed.keys().eq(plain.keys()) && keyed.iter().all(|(slot, digest)| plain[slot] != *digest));
    until("the same at the replica", || digests(&nodes[1], "guessed") == keyed);
    assert_eq!(digests(&nodes[0], TOKEN), plain);
}
