//! A shard that loses its last in-sync copy resumes from its stale one.

use super::*;

const CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec:
  clusterMode: false
  shards: 1
  copies: 2
  memory: {max: 1Gi, clients: 512Mi, policy: noeviction}
  auth: {generatePassword: false}
  storage: {type: Memory}
";

#[test]
fn a_replica_that_has_left_the_in_sync_set_keeps_its_data_when_the_primary_dies() {
    let playground = Playground::start_from(CLUSTER);
    let members = playground.wait("two copies and three voters", |members| {
        members.iter().filter(|m| m.keys.is_some() && m.shard.is_some() && m.state == "InSync").count() == 2
            && members.iter().filter(|m| m.votes()).count() == 3
    });
    let [primary, replica] = ["Primary", "Copy"].map(|role| members.iter().find(|member| member.role == role).unwrap());
    let connect =
        |member: &Member| redis::Client::open(("127.0.0.1", member.ports.client)).unwrap().get_connection().unwrap();
    let mut writer = connect(primary);
    writer.set_read_timeout(Some(TIMEOUT)).unwrap();
    writer.rpush::<_, _, ()>("jobs", Vec::from_iter(0..1_000)).unwrap();

    signal(replica.pid, Signal::STOP);
    // The reply shows that the replica has left the set. It cannot catch up with so much before the primary dies.
    writer.set::<_, _, ()>("late", vec![0_u8; 100 << 20]).unwrap();
    signal(replica.pid, Signal::CONT);
    signal(primary.pid, Signal::KILL);

    playground.wait_for_status("the loss to be reported", |status| {
        status.condition("DataLost").is_some_and(|lost| lost.reason == "LastWritesLost")
    });
    let message = playground.status().condition("DataLost").unwrap().message.clone();
    let expected = format!("most recently from {}, and may lack writes acknowledged after 20", replica.name);
    assert!(message.contains(&expected), "{message}");
    assert_eq!(connect(replica).lrange::<_, Vec<u32>>("jobs", 0, -1).unwrap(), Vec::from_iter(0..1_000));
    playground.wait_for_status("two copies again", |status| status.is_settled());
}
