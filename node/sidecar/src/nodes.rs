//! The addresses at which a cluster client sees *nodes* through a sidecar (ADR 0055).
//!
//! An address names a fixed share of the slots, whichever shards hold them. Like the frames, these may never change.

use std::net::{IpAddr, Ipv4Addr};

use ringmaster_ring::SlotRange;

/// The numbers of nodes that a client may be shown, apart from one.
pub const COUNTS: [u8; 14] = [2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 16, 24, 32];

/// One of `count` nodes, which divide the slots evenly. The first has the index 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    pub count: u8,
    pub index: u8,
}

impl Node {
    /// The nodes of that count, with their slots.
    pub fn all(count: u8) -> impl Iterator<Item = (Self, SlotRange)> {
        (0..count).map(move |index| Self { count, index }).zip(SlotRange::split(count.into()))
    }

    /// The node that has this address.
    #[must_use]
    pub fn at(ip: IpAddr) -> Option<Self> {
        let IpAddr::V4(ip) = ip else { return None };
        let [127, 0, count, number] = ip.octets() else { return None };
        (COUNTS.contains(&count) && (1..=count).contains(&number)).then(|| Self { count, index: number - 1 })
    }

    #[must_use]
    pub fn ip(self) -> IpAddr {
        Ipv4Addr::new(127, 0, self.count, self.index + 1).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_nodes_name_one() {
        assert_eq!(Node { count: 3, index: 0 }.ip().to_string(), "127.0.3.1");
        assert!(COUNTS.into_iter().flat_map(Node::all).all(|(node, _)| Node::at(node.ip()) == Some(node)));
        for other in ["127.0.0.1", "127.0.1.1", "127.0.3.0", "127.0.3.4", "127.0.13.1", "10.0.3.1", "::1"] {
            assert_eq!(Node::at(other.parse().unwrap()), None, "{other}");
        }
    }
}
