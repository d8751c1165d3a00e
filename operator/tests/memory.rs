//! The operator's memory sizing for a pod and the node's own limits are computed separately. This test checks that they
//! agree.

use ringmaster_node::serve::ClientLimits;
use ringmaster_plan::{Bytes, build::MemberMemory};

#[test]
fn a_pod_has_the_memory_that_its_node_lets_clients_hold() {
    for data in [64 << 20, 512 << 20, 1 << 30, 100 << 30] {
        let given = MemberMemory::of(Bytes(data), None).client_buffers;
        assert!(given >= Bytes(ClientLimits::default_memory(data)), "{data}: {given}");
    }
}
