//! Chooses the ports of a member, and keeps them while its process starts or restarts.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};

use serde::Serialize;
use tokio::net::TcpSocket;

use crate::loopback;

/// How many members get a block of ports for open buckets. More blocks would reach into the ephemeral port range.
const PORT_BLOCKS: usize = 60;

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Ports {
    pub(super) client: u16,
    pub(super) proxy: u16,
    pub(super) memcached: u16,
    pub(super) http_api: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sentinel: Option<u16>,
    pub(super) peer: u16,
    /// Serves metrics, the member's status and the ring.
    pub(super) http: u16,
}

/// Keeps ports until it is dropped. For each port, a UDP socket makes other playgrounds [skip it](loopback::claim), and
/// a TCP socket makes the kernel skip it when it picks a port for another program. That socket does not listen, so the
/// member can bind the port, and connections are refused while the member is down.
#[derive(Default)]
pub(super) struct Reservation(Vec<(UdpSocket, TcpSocket)>);

impl Ports {
    /// Reserves the first free port in each of the ranges above `base`.
    pub(super) fn reserve(base: u16, mut taken: BTreeSet<u16>, has_sentinel: bool) -> Option<(Self, Reservation)> {
        let mut reservation = Reservation::default();
        // With hundreds of members, the ranges overlap.
        let mut claim = |port: &u16| taken.insert(*port) && reservation.add(*port).is_ok();
        // An open bucket listens on the memcached port plus its database number, which is below 256. So each member
        // needs its own block of ports.
        let block = (base.saturating_add(4_000)..u16::MAX - 255).step_by(256).take(PORT_BLOCKS).find(&mut claim);
        let mut next =
            |offset: u16| (base.saturating_add(offset + 1)..base.saturating_add(offset + 1_000)).find(&mut claim);
        let ports = Self {
            client: next(0)?,
            peer: next(1_000)?,
            http: next(2_000)?,
            proxy: next(3_000)?,
            memcached: block.or_else(|| next(3_300))?,
            http_api: next(3_600)?,
            sentinel: if has_sentinel { Some(next(3_800)?) } else { None },
        };
        Some((ports, reservation))
    }

    pub(super) fn all(self) -> impl Iterator<Item = u16> {
        let Self { client, proxy, memcached, http_api, sentinel, peer, http } = self;
        [client, proxy, memcached, http_api, peer, http].into_iter().chain(sentinel)
    }
}

impl Reservation {
    fn add(&mut self, port: u16) -> io::Result<()> {
        let claim = loopback::claim(port)?;
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
        self.0.push((claim, socket));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use ringmaster_testkit::ports::PlaygroundPorts;

    use super::*;
    use crate::loopback::HOST;

    #[tokio::test]
    async fn another_playground_skips_ports_that_a_member_has_yet_to_bind() {
        let base = PlaygroundPorts::reserve();
        let reserve = || Ports::reserve(base.first, BTreeSet::new(), true).unwrap();
        let (ours, _kept) = reserve();
        let (theirs, _also_kept) = reserve();
        assert_eq!(ours.all().chain(theirs.all()).collect::<BTreeSet<u16>>().len(), 14);
        for port in ours.all() {
            assert_ne!(loopback::listen(port).unwrap().local_addr().unwrap().port(), port);
            assert_eq!(TcpStream::connect((HOST, port)).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            TcpListener::bind((HOST, port)).expect("the member binds its port");
        }
    }
}
