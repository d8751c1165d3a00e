//! Tests which of a sidecar's connections continue after their member is lost, and which tickets are refused.

use std::io::Read;
use std::sync::atomic::Ordering;

use ringmaster_node::ClientStats;
use ringmaster_ring::ShardId;
use ringmaster_sidecar::frames::{Begin, Decoder, Greeting, Kind, Purpose};

use super::harness::{Client, TIMEOUT, until};
use super::sidecar_site::{ONE_SERVER, Site, ask_all};
use crate::support::cluster::{Member, Shape};

#[test]
fn idle_reading_and_blocked_connections_continue() {
    // The lost member is the primary, a replica, or the primary behind the connections' replica.
    for (first, lost) in [(1, 1), (2, 2), (2, 1)] {
        let mut site = Site::new(Shape { long_timeouts: false, ..ONE_SERVER }, Member::port);
        site.cluster.until("three voters", |ring| ring.voters.len() >= 3);
        site.route_to(first);
        let [mut idle, mut subscriber, mut reader, mut worker, mut monitor] = [(); 5].map(|()| site.connect());
        assert_eq!(ask_all(&mut idle, "SELECT 3|SET k 1|MULTI|INCR k"), "OK|OK|OK|QUEUED");
        assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
        assert_eq!(monitor.ask("MONITOR"), "OK");
        reader.send("XREAD BLOCK 0 STREAMS events 0").expect_silence();
        worker.send("BRPOP jobs 0").expect_silence();
        until("both wait", || site.direct().ask("INFO clients").contains("blocked_clients:2"));
        site.route_to(3);
        site.cluster.members[lost - 1].kill();
        site.cluster.until("a primary", |ring| lost != 1 || ring.shards[&ShardId(0)].primary.member.0 != 1);

        assert_eq!(idle.ask("EXEC"), "[2]", "{first} {lost}");
        monitor.expect_closed();
        assert_eq!(idle.ask("SELECT 0"), "OK");
        assert_eq!(idle.ask("XADD events 1-0 a b"), "1-0");
        assert_eq!(reader.reply(), "[[events [[1-0 [a b]]]]]");
        assert_eq!([idle.ask("LPUSH jobs a b"), worker.reply(), idle.ask("LLEN jobs")], ["2", "[jobs a]", "1"]);
        let message = until("a message", || {
            idle.ask("PUBLISH news again");
            subscriber.reply_within(TIMEOUT / 100)
        });
        assert_eq!(message, "[message news again]");
        assert_eq!(site.sidecar.counters.unreachable.load(Ordering::SeqCst), 0);
    }
}

#[test]
fn a_subscriber_with_a_large_ticket_continues_right_after_it_has_added_channels() {
    let mut site = Site::new(ONE_SERVER, Member::port);
    let mut subscriber = site.connect();
    for count in 1..=30 {
        assert!(subscriber.ask(&format!("SUBSCRIBE {count:060}")).ends_with(&format!(" {count}]")));
    }
    assert_eq!(subscriber.ask("PING"), "[pong ]");
    site.route_to(3);
    site.cluster.members[1].kill();
    assert_eq!(subscriber.ask("SUBSCRIBE last"), "[subscribe last 31]");
}

/// Opens a link by hand, and sends `begin` and one more frame.
fn open_link(member: &Member, begin: Begin<'_>, kind: Kind, payload: &[u8]) -> Client {
    let mut client = Client::connect(member.port());
    let greeting = Greeting::new(Purpose::Serve, "127.0.0.1:6379".parse().unwrap());
    client.send_bytes(greeting.to_string().as_bytes()).stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // `Welcome` and `Receipts`.
    client.stream.read_exact(&mut [0; 24]).unwrap();
    let mut frames = Vec::new();
    Kind::Begin.encode(&begin.payload(), &mut frames);
    kind.encode(payload, &mut frames);
    client.send_bytes(&frames);
    client
}

#[test]
fn a_large_transaction_is_not_sent_back_again_and_again() {
    let site = Site::new(ONE_SERVER, Member::port);
    let input = format!("MULTI\r\n{}EXEC\r\n", format!("SET k {}\r\n", "x".repeat(1_000)).repeat(1_000));
    let begin = Begin { doubtful_bytes: 0, has_former: false, ticket: &[] };
    let mut link = open_link(site.member(1), begin, Kind::Data, input.as_bytes());
    let mut decoder = Decoder::default();
    let mut tickets = Vec::new();
    let mut is_answered = false;
    while !is_answered {
        let mut bytes = [0; 4_096];
        let count = link.stream.read(&mut bytes).unwrap();
        let fed = decoder.feed(&bytes[..count], |kind, payload| {
            tickets.extend((kind == Kind::Ticket).then_some(payload.len()));
            is_answered |= kind == Kind::Ack && payload == (input.len() as u64).to_be_bytes();
            Ok(())
        });
        assert!(count > 0 && fed.is_ok());
    }
    // If the machine stalls for a second, one ticket may hold all of it.
    assert!(tickets.iter().sum::<usize>() < input.len() * 3 / 2, "{tickets:?}");
}

/// Sends `input` with a ticket, and returns the output and the last ticket. `None` if the member ends the link.
fn resume(member: &Member, ticket: &[u8], input: &str) -> Option<(String, Vec<u8>)> {
    let mut client =
        open_link(member, Begin { doubtful_bytes: 0, has_former: false, ticket }, Kind::Data, input.as_bytes());
    let mut decoder = Decoder::default();
    let mut output = Vec::new();
    let mut ticket = Vec::new();
    let mut is_answered = None;
    while is_answered.is_none() {
        let mut byte = [0];
        client.stream.read_exact(&mut byte).unwrap();
        let fed = decoder.feed(&byte, |kind, payload| {
            match kind {
                Kind::Data => output.extend_from_slice(payload),
                Kind::Ticket => ticket = payload.to_vec(),
                Kind::Ack if payload == (input.len() as u64).to_be_bytes() => is_answered = Some(true),
                Kind::End => is_answered = Some(false),
                _ => {}
            }
            Ok(())
        });
        fed.unwrap();
    }
    is_answered?.then(|| (String::from_utf8(output).unwrap(), ticket))
}

#[test]
fn a_ticket_is_refused_if_it_is_altered_or_its_user_could_not_log_in() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut admin = site.direct();
    let whoami = |ticket: &[u8]| resume(site.member(2), ticket, "ACL WHOAMI\r\n").map(|(output, _)| output);
    for change in ["DELUSER ann", "SETUSER ann off", "SETUSER ann resetpass >other"] {
        assert_eq!(admin.ask("ACL SETUSER ann reset on >secret ~* +@all"), "OK");
        let (_, ticket) = resume(site.member(1), &[], "AUTH ann secret\r\n").unwrap();
        until("the ticket is accepted", || whoami(&ticket).as_deref() == Some("$3\r\nann\r\n"));
        let at = ticket.windows(3).position(|bytes| bytes == b"ann").unwrap_or(0);
        let altered = [&ticket[..at], b"b", &ticket[at + 1..]].concat();
        assert_eq!([whoami(&altered), whoami(b"forged")], [None, None]);
        assert!(!admin.ask(&format!("ACL {change}")).starts_with('-'));
        until(change, || whoami(&ticket).is_none());
    }
}

#[test]
fn a_sidecar_that_names_no_requests_is_refused_only_with_a_write_in_doubt() {
    let site = Site::new(ONE_SERVER, Member::port);
    for (input, expected) in [("GET k\r\n", Kind::Data), ("INCR k\r\n", Kind::End)] {
        let begin = Begin { doubtful_bytes: input.len(), has_former: false, ticket: &[] };
        let mut kind = [0];
        open_link(site.member(2), begin, Kind::Data, input.as_bytes()).stream.read_exact(&mut kind).unwrap();
        assert_eq!(kind, [expected as u8], "{input}");
    }
    assert_eq!(site.direct().ask("GET k"), "nil");
}

#[test]
fn a_killed_client_is_not_resumed() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut client = site.connect();
    let id = client.ask("CLIENT ID");
    assert_eq!(site.direct().ask(&format!("CLIENT KILL ID {id}")), "1");
    client.expect_eof();
    until("its member has forgotten it", || site.member(2).shared().connections().with_sidecar == 0);
    assert_eq!(site.sidecar.counters.resumed.load(Ordering::SeqCst), 0);
}

#[test]
fn messages_that_nothing_would_take_end_the_link() {
    let site = Site::new(ONE_SERVER, Member::port);
    let begin = Begin { doubtful_bytes: 1, has_former: true, ticket: &[] };
    open_link(site.member(1), begin, Kind::Carry, b"message").expect_eof();
}
