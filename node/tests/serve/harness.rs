//! The fixture for server tests: a server in this process without a control plane, and a client that exposes the raw
//! protocol.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringmaster_engine::{Ctx, Engine, EngineConfig, ReplyBuf, UnixMs, lookup};
use ringmaster_node::ClientStats;
use ringmaster_node::env::boot_now;
use ringmaster_node::peer::Secrets;
use ringmaster_node::serve::{ServeConfig, ServeHandle, Services, Shared, start};
use ringmaster_replica::{Gate, GateState, Mono, Phase};
use ringmaster_ring::{
    Address, BootId, ClusterUuid, Database, FeatureLevel, Formation, FoundingMember, Generation, Holder, MemberId,
    MemberState, Placement, Presence, Ring, RingEpoch, Seq, Settings, ShardEpoch, ShardId, SlotRange, VoterId,
};
use ringmaster_testkit::wait::{Attempt, Wait};
use tokio::sync::watch;

/// How long to wait for an expected reply or event.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before concluding that no reply is coming.
pub const SILENCE: Duration = Duration::from_millis(150);
/// The member under test, which is the first of two in shard 0. Shard 1 has only member 3.
pub const ME: Holder = Holder { member: MemberId(1), boot: BootId(101) };
pub const OTHER: Holder = Holder { member: MemberId(2), boot: BootId(102) };

#[track_caller]
pub fn until<A: Attempt>(what: &str, attempt: impl FnMut() -> A) -> A::Value {
    Wait::up_to(TIMEOUT).until(what, attempt)
}

/// Repeats `request` until it gets the `expected` reply. One thread of a member applies settings and users, and the
/// client may be served by another.
#[track_caller]
pub fn until_reply(client: &mut Client, request: &str, expected: &str) {
    until(&format!("{expected} to {request}"), || match client.ask(request) {
        reply if reply == expected => Ok(()),
        reply => Err(reply),
    });
}

pub struct Node {
    pub handle: Option<ServeHandle>,
    pub shared: Arc<Shared>,
    pub engine: Arc<Engine>,
    gate: Arc<Gate>,
    pub state: GateState,
    rings: watch::Sender<Option<Arc<Ring>>>,
    pub ring: Ring,
}

/// The services of a member that has the ring's secrets, and so can forward its clients.
pub fn with_secrets() -> Services {
    Services { secrets: Some(Secrets::parse("secret").unwrap()), ..Services::default() }
}

impl Node {
    /// A primary whose lease never expires, and whose writes count as committed immediately.
    pub fn primary() -> Self {
        Self::with(|_| {})
    }

    /// Executes a command directly in the engine, whatever the member's role, as if it had been replicated from the
    /// primary.
    pub fn execute(&self, args: &[Vec<u8>]) {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        self.engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::default());
    }

    pub fn with(configure: impl FnOnce(&mut ServeConfig)) -> Self {
        Self::with_first_ring(configure, |_| {})
    }

    pub fn with_services(services: Services) -> Self {
        Self::as_member(ME, services, |_| {}, |_| {})
    }

    /// Starts a node whose first ring is modified by `change`.
    pub fn with_first_ring(configure: impl FnOnce(&mut ServeConfig), change: impl FnOnce(&mut Ring)) -> Self {
        Self::as_member(ME, Services::default(), configure, change)
    }

    /// Starts a node as the member `me`.
    pub fn as_member(
        me: Holder,
        services: Services,
        configure: impl FnOnce(&mut ServeConfig),
        change: impl FnOnce(&mut Ring),
    ) -> Self {
        let mut config = ServeConfig { client_port: 0, threads: 2, ..ServeConfig::default() };
        configure(&mut config);
        let engine =
            Arc::new(Engine::new(EngineConfig { cluster_mode: config.cluster_mode, ..EngineConfig::default() }));
        let gate = Arc::new(Gate::default());
        let shared = Shared::new(me, Arc::clone(&engine), Arc::clone(&gate), services);
        let rings = watch::Sender::new(None);
        shared.follow_ring(rings.subscribe());
        let handle = start(config, Arc::clone(&shared)).unwrap();
        let state = GateState {
            phase: Phase::Primary,
            epoch: ShardEpoch(1),
            lease_until: Mono(u64::MAX),
            committed: Seq(u64::MAX),
            fresh_until: Mono(u64::MAX),
            ..GateState::default()
        };
        engine.log().begin_epoch(state.epoch);
        let ring = ring(handle.port());
        let mut node = Self { handle: Some(handle), shared, engine, gate, state, rings, ring };
        node.publish_ring(change);
        node.publish(|_| {});
        node
    }

    /// Changes the gate's state and wakes the waiting requests, as the control plane does.
    pub fn publish(&mut self, change: impl FnOnce(&mut GateState)) {
        change(&mut self.state);
        if self.gate.publish(&self.state) {
            self.shared.wake();
        }
    }

    pub fn publish_ring(&mut self, change: impl FnOnce(&mut Ring)) {
        change(&mut self.ring);
        self.ring.epoch = RingEpoch(self.ring.epoch.0 + 1);
        self.engine.set_feature_level(self.ring.feature_level);
        self.rings.send_replace(Some(Arc::new(self.ring.clone())));
    }

    pub fn forget_ring(&mut self) {
        self.rings.send_replace(None);
    }

    /// Publishes a ring in which the shard's other member is the primary. The gate does not change.
    pub fn hand_over_in_ring(&mut self) {
        self.publish_ring(|ring| {
            let shard = ring.shards.get_mut(&ShardId(0)).unwrap();
            shard.epoch = shard.epoch.next();
            shard.pending_from = Some(ME);
            shard.primary = OTHER;
        });
    }

    /// Like `hand_over_in_ring`, and also makes this member a replica.
    pub fn hand_over(&mut self) {
        self.hand_over_in_ring();
        self.publish(|state| {
            state.phase = Phase::Replica;
            state.epoch = state.epoch.next();
        });
    }

    /// Serves the slots that the ring assigns to this shard, but parks requests for the slots in `parked`, as the
    /// control plane does during a migration.
    pub fn park_slots(&self, parked: &[SlotRange]) {
        let served = SlotRange::difference(&self.ring.shards[&ShardId(0)].slots, parked);
        self.engine.slots().set(self.ring.epoch, &served, parked);
        self.shared.wake();
    }

    /// Publishes a ring in which `slots` belong to the other shard, and unparks all requests.
    pub fn move_slots(&mut self, slots: SlotRange) {
        self.publish_ring(|ring| {
            let source = ring.shards.get_mut(&ShardId(0)).unwrap();
            source.slots = SlotRange::difference(&source.slots, &[slots]);
            let target = ring.shards.get_mut(&ShardId(1)).unwrap();
            target.slots = SlotRange::union(&target.slots, &[slots]);
        });
        self.park_slots(&[]);
    }

    pub fn retire_me(&mut self) {
        self.publish_ring(|ring| {
            ring.members.get_mut(&ME.member).unwrap().state = MemberState::Retired;
            ring.shards.get_mut(&ShardId(0)).unwrap().in_sync.remove(&ME.member);
        });
        self.publish(|state| state.phase = Phase::Retired);
    }

    /// Sets a lease that expires `lease` from now.
    pub fn lease_for(&mut self, lease: Duration) {
        self.publish(|state| state.lease_until = boot_now().plus(lease));
    }

    /// Waits until `count` clients are connected. The node notices a connect or disconnect slightly later than the
    /// client.
    pub fn wait_for_clients(&self, count: u64) {
        until(&format!("{count} clients"), || self.shared.clients() == count);
    }

    /// Waits until the log has record `seq`. A missing reply alone does not prove that a write was executed.
    pub fn until_executed(&self, seq: u64) {
        until("the write is executed", || self.engine.log().end().seq >= Seq(seq));
    }

    pub fn port(&self) -> u16 {
        self.handle.as_ref().unwrap().port()
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.port())
    }

    pub fn redis(&self) -> redis::Connection {
        redis::Client::open(format!("redis://127.0.0.1:{}/", self.port())).unwrap().get_connection().unwrap()
    }
}

/// Two shards: 0 with members 1 and 2, 1 with member 3. Each shard's first member is its primary.
fn ring(port: u16) -> Ring {
    let presence = |member: u32, client_port| Presence {
        boot: BootId(100 + u64::from(member)),
        voter: VoterId(u64::from(member)),
        address: Address { host: "127.0.0.1".into(), client_port, peer_port: 1, http_port: 2 },
        feature_level: FeatureLevel::SUPPORTED,
        pod: None,
        disk: None,
    };
    let member = |member: u32, shard: u16, client_port| {
        let founding = FoundingMember {
            shard: Some(ShardId(shard)),
            template: String::new(),
            placement: Placement::default(),
            presence: presence(member, client_port),
        };
        (MemberId(member), founding)
    };
    let shards: BTreeMap<_, _> = SlotRange::split(2)
        .into_iter()
        .enumerate()
        .map(|(shard, range)| (ShardId(shard as u16), vec![range]))
        .collect();
    Ring::form(&Formation {
        cluster: ClusterUuid(0xabc),
        generation: Generation(1),
        settings: Settings::default(),
        members: BTreeMap::from([member(1, 0, port), member(2, 0, 7002), member(3, 1, 7003)]),
        shards,
        next_serial: MemberId(4),
        users: BTreeMap::new(),
    })
    .unwrap()
}

/// A raw RESP client, which sends requests verbatim and returns replies as text.
pub struct Client {
    pub stream: TcpStream,
    read: Vec<u8>,
}

impl Client {
    pub fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self::over(stream)
    }

    pub fn over(stream: TcpStream) -> Self {
        Self { stream, read: Vec::new() }
    }

    /// Sends one request, whose arguments are separated by spaces.
    pub fn send(&mut self, words: &str) -> &mut Self {
        let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        self.send_args(&args)
    }

    pub fn send_args(&mut self, args: &[&[u8]]) -> &mut Self {
        let mut wire = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            wire.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            wire.extend_from_slice(arg);
            wire.extend_from_slice(b"\r\n");
        }
        self.send_bytes(&wire)
    }

    pub fn send_bytes(&mut self, wire: &[u8]) -> &mut Self {
        self.stream.write_all(wire).unwrap();
        self
    }

    /// Closes the sending half of the connection.
    pub fn half_close(&mut self) -> &mut Self {
        self.stream.shutdown(std::net::Shutdown::Write).unwrap();
        self
    }

    /// Reads one reply as text: arrays in brackets, `nil` for nulls, and errors with their leading `-`.
    pub fn reply(&mut self) -> String {
        let deadline = Instant::now() + TIMEOUT;
        self.reply_until(deadline).expect("a reply in time")
    }

    /// Returns the next reply, or `None` if there is none within `timeout`.
    pub fn reply_within(&mut self, timeout: Duration) -> Option<String> {
        self.reply_until(Instant::now() + timeout)
    }

    pub fn ask(&mut self, words: &str) -> String {
        self.send(words).reply()
    }

    pub fn expect_silence(&mut self) {
        let early = self.reply_until(Instant::now() + SILENCE);
        assert_eq!(early, None, "no reply was due");
    }

    /// Asserts that the node closes or resets the connection. Replies before that are ignored.
    pub fn expect_closed(&mut self) {
        self.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut rest = Vec::new();
        match self.stream.read_to_end(&mut rest) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}"),
        }
    }

    /// Asserts that the node closes the connection without sending anything more.
    pub fn expect_eof(&mut self) {
        let mut rest = std::mem::take(&mut self.read);
        self.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        self.stream.read_to_end(&mut rest).unwrap();
        assert_eq!(String::from_utf8_lossy(&rest), "");
    }

    /// Like [`Self::reply`], but returns `None` if the connection ends first.
    pub fn reply_unless_closed(&mut self) -> Option<String> {
        self.receive(Instant::now() + TIMEOUT).ok().map(|reply| reply.expect("a reply in time"))
    }

    fn reply_until(&mut self, deadline: Instant) -> Option<String> {
        self.receive(deadline).expect("an open connection")
    }

    fn receive(&mut self, deadline: Instant) -> std::io::Result<Option<String>> {
        loop {
            if let Some((text, used)) = parse(&self.read) {
                self.read.drain(..used);
                return Ok(Some(text));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            self.stream.set_read_timeout(Some(left)).unwrap();
            let mut buffer = [0; 64 << 10];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.read.extend_from_slice(&buffer[..count]),
                Err(error) if matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) => {
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Parses the first RESP value in `bytes`. Returns it as text, with its encoded length.
pub fn parse(bytes: &[u8]) -> Option<(String, usize)> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let line = String::from_utf8_lossy(&bytes[1..end]).into_owned();
    let mut used = end + 2;
    let text = match bytes[0] {
        b'+' | b':' | b',' | b'#' | b'(' => line,
        b'-' => format!("-{line}"),
        b'_' => "nil".into(),
        b'$' | b'=' if line == "-1" => "nil".into(),
        b'$' | b'=' | b'!' => {
            let len: usize = line.parse().unwrap();
            let body = bytes.get(used..used + len)?;
            bytes.get(used + len..used + len + 2)?;
            used += len + 2;
            String::from_utf8_lossy(body).into_owned()
        }
        b'*' if line == "-1" => "nil".into(),
        kind @ (b'*' | b'~' | b'>' | b'%') => {
            let count = line.parse::<usize>().unwrap() * if kind == b'%' { 2 } else { 1 };
            let mut parts = Vec::new();
            for _ in 0..count {
                let (part, len) = parse(&bytes[used..])?;
                parts.push(part);
                used += len;
            }
            format!("[{}]", parts.join(" "))
        }
        other => panic!("{:?} begins no reply", char::from(other)),
    };
    Some((text, used))
}
