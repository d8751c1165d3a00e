//! Lets a release write the files that `releases.rs` opens. `releases/README.md` says how to run it.

use std::fs;
use std::path::{Path, PathBuf};

use ringmaster_testkit::playground::{Options, Playground as Driver, SKIP_WAITS};

use super::backups::succeeds;
use super::s3::S3;
use super::*;
use crate::support::stored::{ask, copy_folder, folder_of, start_standalone};

/// Each group has a writer's commands, and the commands that read their result. `@` stands for a prefix of keys.
const SMALL: [(&str, &str); 12] = [
    ("SET @text one|APPEND @text two|SETRANGE @text 8 three", "GET @text"),
    ("INCRBY @number 7|PEXPIREAT @number 4102444800000", "GET @number|PEXPIRETIME @number"),
    (
        "SETBIT @bits 70 1|PFADD @seen a b c|GEOADD @places 13.4 52.5 here",
        "GET @bits|PFCOUNT @seen|GEOHASH @places here",
    ),
    ("RPUSH @list a 1 b 2|LPOP @list|LSET @list 0 x|LINSERT @list AFTER b y", "LRANGE @list 0 -1"),
    ("HSET @hash a 1 b two c 3|HDEL @hash c", "HMGET @hash a b c"),
    ("HSET @fields a 1 b 2|HPEXPIREAT @fields 4102444800000 FIELDS 1 a", "HPEXPIRETIME @fields FIELDS 2 a b"),
    ("SADD @set a b 1|SREM @set b", "SORT @set ALPHA"),
    ("ZADD @zset 1 a 2 b 3 c 4 d 5.5 e|ZREMRANGEBYSCORE @zset 2 4", "ZRANGE @zset 0 -1 WITHSCORES"),
    (
        "XADD @stream 1-1 f v|XADD @stream 2-1 f w|XADD @stream 3-1 g x|XDEL @stream 2-1|XGROUP CREATE @stream workers 0\
         |XREADGROUP GROUP workers ann STREAMS @stream >|XACK @stream workers 1-1",
        "XRANGE @stream - +|XPENDING @stream workers",
    ),
    ("BF.RESERVE @filter 0.01 20|BF.ADD @filter a", "BF.MEXISTS @filter a b"),
    ("SADD @old a|RENAME @old @new|COPY @new @copy|SET @gone 1|DEL @gone", "EXISTS @old @gone|SINTER @new @copy"),
    ("SET @kept 1 TAGS 1 @a|SET @flushed 1 TAGS 1 @b|FLUSHTAG @b", "MGET @kept @flushed|FLUSHTAG @a|GET @kept"),
];
/// Collections beyond their compact encodings. `#` stands for 600 numbers, and `##` for each of them twice.
const LARGE: [(&str, &str); 4] = [
    ("RPUSH @long #", "LRANGE @long 0 -1"),
    ("SADD @many #", "SORT @many"),
    ("HSET @wide ##", "HLEN @wide|HMGET @wide #"),
    ("ZADD @ranks ##", "ZRANGE @ranks 0 -1"),
];
const FUNCTIONS: (&str, &str) = (
    r"FUNCTION LOAD #!lua\sname=stored\nredis.register_function('answer',function()return\s42\send)",
    "FCALL answer 1 any",
);
const RING: (&str, &str) = (
    "default 0 ACL SETUSER ann on >secret ~* +strlen +select|default 0 CONFIG SET timeout 3600",
    "ann 0 STRLEN any|default 0 ACL USERS|default 0 CONFIG GET timeout",
);
/// The users and databases that get the [`SMALL`] data.
const PLACES: [&str; 4] = ["default 0", "default 1", "shop 0", "jobs 1"];

#[test]
#[ignore = "it writes into the repository, once for each release"]
fn record_a_release() {
    let release = folder_of(&std::env::var("RELEASE").unwrap());
    let programs = PathBuf::from(std::env::var_os("PROGRAMS").unwrap());
    let manifest = fs::read_to_string(release.join("cluster.yaml")).unwrap();
    let program = programs.join("ringmaster");
    let variables = [SKIP_WAITS, ("RINGMASTER_TEST_EAGER_COMPRESSION", "1")];
    let options =
        Options { program: Some(&program), manifest: Some(&manifest), variables: &variables, ..Options::default() };
    let mut playground = Driver::spawn(options).unwrap();
    let client_port: u16 = playground.wait_for_line("Ready: 127.0.0.1:").unwrap().parse().unwrap();
    let port = client_port - 1;
    let has_data = manifest.contains("storage:");
    if has_data {
        playground.wait_for_line("Bucket shop: ").unwrap();
        send(port, RING.0.split('|').map(str::to_owned));
        fill(port, &PLACES);
        // The logs of the ring and of the shard get the records of slot migrations.
        for (shards, members) in [("2", 4), ("1", 3)] {
            playground.run(&["scale", shards]).unwrap();
            thread::sleep(Duration::from_secs(30));
            Wait::up_to(TIMEOUT).until("scaling", || members_of(&playground).len() == members);
        }
        record_backup(&playground, &release.join("backup"));
    }
    thread::sleep(Duration::from_secs(3));
    record_volumes(&playground, &release);
    let recorded = |requests: Vec<String>| send(port, requests.into_iter().filter(|_| has_data));
    fs::write(release.join("ring.txt"), recorded(RING.1.split('|').map(str::to_owned).collect())).unwrap();
    fs::write(release.join("values.txt"), recorded(reads())).unwrap();
    record_standalone(&programs.join("ringmaster-node"), &release.join("standalone"));
}

/// Writes the data twice: once into a snapshot, and once into the log after it.
fn fill(port: u16, places: &[&str]) {
    send(port, requests("{a}snapshot:", places, |group| group.0).chain([format!("default 0 {}", FUNCTIONS.0)]));
    send(port, ["default 0 BGSAVE".to_owned()].into_iter());
    thread::sleep(Duration::from_secs(3));
    send(port, requests("{b}log:", places, |group| group.0));
}

fn reads() -> Vec<String> {
    let sizes = PLACES.map(|place| format!("{place} DBSIZE"));
    let values = ["{a}snapshot:", "{b}log:"].into_iter().flat_map(|prefix| requests(prefix, &PLACES, |group| group.1));
    sizes.into_iter().chain(values).chain([format!("default 0 {}", FUNCTIONS.1)]).collect()
}

fn requests(
    prefix: &str,
    places: &[&str],
    half: fn((&'static str, &'static str)) -> &'static str,
) -> impl Iterator<Item = String> {
    let numbers = |times| (0..600).map(|number| format!(" {number}").repeat(times)).collect::<String>();
    let small = places.iter().flat_map(|place| SMALL.map(|group| (*place, group)));
    small.chain(LARGE.map(|group| (PLACES[0], group))).flat_map(move |(place, group)| {
        let commands = half(group).replace('@', prefix).replace(" ##", &numbers(2)).replace(" #", &numbers(1));
        commands.split('|').map(|command| format!("{place} {command}")).collect::<Vec<_>>()
    })
}

/// Returns a line for each request with its reply. It leaves out, and prints, those that the release refuses.
fn send(port: u16, requests: impl Iterator<Item = String>) -> String {
    let answered = requests.filter_map(|request| {
        let reply = ask(port, &request).inspect_err(|error| println!("refused: {request:.60}: {error}"));
        Some(format!("{request} => {}\n", reply.ok()?))
    });
    answered.collect()
}

fn record_backup(playground: &Driver, folder: &Path) {
    let s3 = S3::start();
    succeeds(playground.command().envs(s3.credentials()).args(["backup", "--to", "s3://backups", "--name", "one"]));
    fs::create_dir(folder).unwrap();
    for name in s3.list("stored/one") {
        fs::write(folder.join(&name), s3.request("GET", &format!("stored/one/{name}"), b"")).unwrap();
    }
}

/// Copies the volumes of the stopped members, as a power cut would leave them.
fn record_volumes(playground: &Driver, release: &Path) {
    let members = members_of(playground);
    members.iter().for_each(|(pid, _)| signal(*pid, Signal::STOP));
    fs::create_dir(release.join("volumes")).unwrap();
    for (_, options) in &members {
        let name = format!("{}-{}", options["--member"], options.get("--shard").map_or("witness", |shard| shard));
        copy_folder(Path::new(&options["--data-dir"]), &release.join("volumes").join(name));
        fs::write(release.join("uid"), format!("{}\n", options["--cluster"])).unwrap();
    }
    members.iter().for_each(|(pid, _)| signal(*pid, Signal::CONT));
}

/// The process ID and the options of each member. Not every release prints them in a form for programs.
fn members_of(playground: &Driver) -> Vec<(i32, BTreeMap<String, String>)> {
    let processes = fs::read_dir("/proc").unwrap().filter_map(|process| {
        let process = process.ok()?;
        let words = fs::read_to_string(process.path().join("cmdline")).ok()?;
        let options = words.split('\0').filter_map(|word| word.split_once('='));
        let options: BTreeMap<_, _> = options.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let is_member = Path::new(options.get("--data-dir")?).starts_with(playground.scratch());
        Some((process.file_name().to_str()?.parse().ok().filter(|_| is_member)?, options))
    });
    processes.collect()
}

fn record_standalone(node: &Path, folder: &Path) {
    if Command::new(node).args(["standalone", "--help"]).output().unwrap().status.success() {
        fs::create_dir(folder).unwrap();
        let (_server, port) = start_standalone(Command::new(node), folder);
        fill(port, &PLACES[..2]);
    }
}
