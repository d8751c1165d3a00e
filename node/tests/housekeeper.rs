//! Tests the thread that expires keys, which only a real process has.

use std::time::Duration;

use crate::support::nodes::cluster;

#[test]
fn expired_keys_stay_until_client_pause_ends() {
    let (_folder, nodes) = cluster("housekeeper", 1);
    let mut requests = redis::pipe();
    requests.atomic().pset_ex("brief", "v", 1).cmd("CLIENT").arg(&["PAUSE", "600000", "WRITE"]);
    requests.exec(&mut nodes[0].connect().unwrap()).unwrap();
    // Without the pause, the key would be removed in this time.
    std::thread::sleep(Duration::from_secs(1));
    nodes[0].until_reply(&["GET", "brief"], "$-1");
    assert_eq!(nodes[0].command(&["DBSIZE"]).unwrap(), ":2");
    nodes[0].until_reply(&["CLIENT", "UNPAUSE"], "+OK");
    nodes[0].until_reply(&["DBSIZE"], ":1");
}
