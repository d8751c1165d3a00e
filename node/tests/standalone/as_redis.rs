//! Starts the server with the arguments, files and variables of Redis's image, and uses its `redis-cli`.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use super::*;

/// A server in its own folder, with its log in a file.
struct AsRedis {
    server: Server,
    log: PathBuf,
}

impl AsRedis {
    /// `files` are created in its folder first, which also stands for the container's root.
    fn start(words: &[&str], files: &[(&str, &str)]) -> Self {
        let scratch = TempDir::new().unwrap();
        let port = free_ports(3);
        for (name, text) in files {
            let path = scratch.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let mut server = command(port, words);
        let log = scratch.path().join("log");
        server.env("RINGMASTER_TEST_ROOT", scratch.path()).env("RINGMASTER_DIR", scratch.path().join("data"));
        server.current_dir(&scratch).stderr(std::fs::File::create(&log).unwrap());
        let process = KillOnDrop(server.spawn().unwrap());
        until("a healthy server", || is_healthy(port));
        Self { server: Server { process, port, scratch }, log }
    }

    /// What `redis-cli` prints for these words, with spaces for line ends.
    fn cli(&self, words: &str) -> String {
        let port = self.server.port.to_string();
        let output = command(0, &["redis-cli", "-p", &port]).args(words.split(' ')).output().unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().replace('\n', " ")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}

#[test]
fn the_usual_commands_of_compose_files_work() {
    let flags = AsRedis::start(&["--requirepass", "secret", "--maxmemory-policy", "volatile-ttl"], &[]);
    assert_eq!(flags.cli("-a secret config get maxmemory-policy"), "maxmemory-policy volatile-ttl");
    assert!(flags.cli("ping").starts_with("NOAUTH") && !flags.log().contains("no password"));

    let words = ["redis-server", "--appendonly", "yes", "--appendfsync", "always", "--requirepass", "secret"];
    let stored = AsRedis::start(&words, &[]);
    assert_eq!(stored.cli("-a secret config set appendfsync always"), "OK");
    assert!(flags.cli("-a secret config set appendfsync always").contains("--sync"));
    assert_eq!(stored.cli("--no-auth-warning -a secret --raw incr ping"), "1");
    assert_eq!(
        stored.server.get::<MemberStatus>("/v1/status").storage.unwrap().sync,
        ringmaster_ring::SyncMode::Always
    );

    let limited =
        AsRedis::start(&["valkey-server", "--save", "60", "1", "--loglevel", "warning", "--maxmemory", "128mb"], &[]);
    assert_eq!(limited.cli("config get maxmemory maxmemory-policy"), "maxmemory 134217728 maxmemory-policy noeviction");
    until("the warning", || limited.log().contains("there is no password"));
    assert!(!limited.log().contains("INFO"), "{}", limited.log());
}

#[test]
fn arguments_override_variables_and_those_the_file() {
    let file = "timeout 1000\ntcp-keepalive 1\nslowlog-max-len 1\ndaemonize yes\ndynamic-hz no\ninclude more.conf\n";
    let more = "notify-keyspace-events \"Ex\"\nsave \"\"\nuser ann on >pw ~* +get\n";
    let words = ["redis-server", "redis.conf", "--timeout", "3000", "REDIS_ARGS=--timeout 2000 --tcp-keepalive 2"];
    let redis = AsRedis::start(&words, &[("redis.conf", file), ("more.conf", more)]);
    assert_eq!(
        redis.cli("config get timeout tcp-keepalive slowlog-max-len notify-keyspace-events"),
        "notify-keyspace-events xE slowlog-max-len 1 tcp-keepalive 2 timeout 3000"
    );
    assert!(redis.cli("--user ann --pass pw set a b").starts_with("NOPERM"));
    assert!(redis.cli("config set requirepass new").starts_with("ERR"), "reloading the users would undo it");
    assert!(redis.log().contains("ignored: daemonize, dynamic-hz\n"), "{}", redis.log());
    assert!(!redis.server.scratch.path().join("data/standalone").exists(), "`save \"\"` stores nothing");
}

#[test]
fn the_variables_of_other_images_set_a_password_unless_it_has_its_own() {
    for (words, password) in [
        (&["standalone", "REDIS_PASSWORD=theirs"][..], "theirs"),
        (&["standalone", "VALKEY_PASSWORD_FILE=file"], "saved"),
        (&["standalone", "VALKEY_EXTRA_FLAGS=--requirepass flag"], "flag"),
        (&["standalone", "--password=own", "REDIS_PASSWORD=theirs"], "own"),
        (&["standalone", "--password=own", "REDIS_ARGS=--requirepass theirs"], "own"),
        (&["--requirepass", "flag", "REDIS_PASSWORD_FILE=file"], "flag"),
        (&["--requirepass", "", "REDIS_PASSWORD=theirs"], "theirs"),
    ] {
        let redis = AsRedis::start(words, &[("file", "\u{feff}saved\r\n")]);
        assert_eq!(redis.cli(&format!("-u redis://:{password}@127.0.0.1:{} ping", redis.server.port)), "PONG");
        assert!(redis.cli("-a wrong ping").starts_with("NOAUTH"), "{words:?}");
    }
}

#[test]
fn protected_mode_without_a_password_admits_only_local_clients() {
    for (words, is_open) in [
        ("--requirepass ", false),
        ("--requirepass secret", true),
        ("--user ann on >secret", false),
        ("--user default on >secret", true),
    ] {
        let words = format!("--protected-mode yes --bind * -::* {words}");
        let redis = AsRedis::start(&words.split(' ').collect::<Vec<_>>(), &[]);
        assert_eq!(TcpStream::connect((OTHER_HOST, redis.server.port)).is_ok(), is_open, "{words}");
    }
}

#[test]
fn variables_and_settings_decide_whether_other_machines_are_admitted() {
    for (words, is_open) in [
        (&["redis-server"][..], false),
        (&["--protected-mode", "no"], true),
        (&["--protected-mode", "yes", "RINGMASTER_PROTECTED_MODE=false"], false),
        (&["standalone", "REDIS_PASSWORD=secret", "REDIS_ALLOW_REMOTE_CONNECTIONS=no"], false),
        (&["standalone", "REDIS_PASSWORD=secret", "REDIS_ALLOW_REMOTE_CONNECTIONS=yes"], true),
    ] {
        let redis = AsRedis::start(words, &[]);
        assert_eq!(TcpStream::connect((OTHER_HOST, redis.server.port)).is_ok(), is_open, "{words:?}");
    }
}

#[test]
fn a_password_in_a_file_that_another_image_reads_unasked_is_required() {
    for (variable, path, text) in [
        ("A=", "opt/bitnami/redis/mounted-etc/redis.conf", "requirepass secret"),
        ("A=", "opt/bitnami/redis/mounted-etc/overrides.conf", "requirepass secret"),
        ("A=", "opt/bitnami/redis/etc/redis.conf", "requirepass secret"),
        ("A=", "opt/bitnami/valkey/mounted-etc/valkey.conf", "user default on >secret +@all"),
        ("A=", "redis-stack.conf", "requirepass secret"),
        ("REDIS_OVERRIDES_FILE=more", "more", "requirepass secret"),
        ("REDIS_EXTRA_FLAGS_FILE=flags", "flags", "--requirepass secret\n"),
    ] {
        let redis = AsRedis::start(&["standalone", variable], &[(path, text)]);
        assert!(redis.cli("ping").starts_with("NOAUTH"), "{path}");
        assert_eq!(redis.cli("-a secret ping"), "PONG", "{path}");
    }
}

#[test]
fn the_volume_of_bitnami_is_loaded_and_takes_every_write() {
    let log = ("bitnami/redis/data/appendonly.aof", "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n");
    let overrides = ("opt/bitnami/redis/mounted-etc/overrides.conf", "save \"\"\nappendfsync always");
    let redis = AsRedis::start(&["standalone"], &[log, overrides]);
    assert_eq!(redis.cli("get a"), "1");
    assert!(redis.server.scratch.path().join("bitnami/redis/data/standalone/shard").exists());
    assert_eq!(redis.server.get::<MemberStatus>("/v1/status").storage.unwrap().sync, ringmaster_ring::SyncMode::Always);

    let moved = AsRedis::start(&["standalone"], &[log, ("data/standalone/earlier", "")]);
    assert!(moved.cli("dbsize") == "0" && moved.log().contains("is not used"), "{}", moved.log());

    let unmoved = AsRedis::start(&["standalone", "REDIS_DATA_DIR=host"], &[("data/appendonly.aof", log.1)]);
    assert_eq!(unmoved.cli("get a"), "1");
}

#[test]
fn its_own_folder_is_used_whatever_another_image_is_told() {
    let redis =
        AsRedis::start(&["standalone", "--dir=own", "REDIS_ARGS=--save ''"], &[("redis-stack.conf", "dir other")]);
    assert!(redis.server.scratch.path().join("own/standalone/shard").exists());
}

#[test]
fn a_command_that_is_renamed_to_nothing_is_denied() {
    let words = ["redis.conf", "--rename-command", "KEYS", "", "REDIS_DISABLE_COMMANDS=FLUSHDB,MIGRATE"];
    let redis = AsRedis::start(&words, &[("redis.conf", "rename-command FLUSHALL \"\"\nuser ann on >pw ~* +@all")]);
    for request in ["flushall", "keys *", "flushdb", "--user ann --pass pw flushall"] {
        assert!(redis.cli(request).starts_with("NOPERM"), "{request}");
    }
    assert_eq!(redis.cli("set a 1"), "OK");
}

#[test]
fn flushes_and_changes_are_logged_with_their_client_and_without_passwords() {
    let redis = AsRedis::start(&["redis-server"], &[]);
    assert_eq!(redis.cli("acl setuser ann on >secret ~* +@all"), "OK");
    let mut client = redis.server.client();
    redis::cmd("AUTH").arg(&["ann", "secret"]).exec(&mut client).unwrap();
    let about: String = redis::cmd("CLIENT").arg("INFO").query(&mut client).unwrap();
    let addr = about.split(' ').find(|field| field.starts_with("addr=")).unwrap();
    for request in ["CONFIG SET timeout 500 requirepass secret", "FLUSHALL", "CONFIG SET port 1", "ACL DELUSER bob"] {
        let words = Vec::from_iter(request.split(' '));
        drop(redis::cmd(words[0]).arg(&words[1..]).exec(&mut client));
    }
    let log = redis.log();
    let lines = Vec::from_iter(log.lines().filter_map(|line| Some(line.split_once("a client ")?.1)));
    assert!(lines[0].starts_with("changed users user=\"default\"") && lines[0].contains("setuser ann"), "{log}");
    let expected = [
        ("changed settings", "CONFIG SET timeout 500 requirepass (redacted)"),
        ("flushed keys", "FLUSHALL"),
        ("changed users", "ACL DELUSER bob"),
    ];
    assert_eq!(lines[1..], expected.map(|(what, command)| format!("{what} user=\"ann\" {addr} command=\"{command}\"")));
    assert!(!log.contains("secret"), "{log}");

    let status: serde_json::Value = redis.server.get("/v1/status");
    assert!(status["hasFlushes"] == true && !status.to_string().contains("\"ann\""), "{status}");
    let without_token = Request { method: "POST", path: "/v1/flushes", headers: &[], body: b"" };
    assert_eq!(without_token.send(redis.server.port + 2, TIMEOUT).unwrap().0, 401);
}

#[test]
fn with_port_0_it_serves_only_on_its_socket() {
    let words = ["--port", "0", "--unixsocket", "cache.sock", "--unixsocketperm", "660"];
    let redis = AsRedis::start(&words, &[]);
    let socket = redis.server.scratch.path().join("cache.sock");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o660);
    let cli = |words: &str| redis.cli(&format!("-s {} {words}", socket.display()));
    assert_eq!(["incr a", "get a", "config get port"].map(cli), ["1", "1", "port 0"]);
    let files = std::fs::read_dir(format!("/proc/{}/fd", redis.server.process.id())).unwrap();
    let own: Vec<_> = files.filter_map(|file| file.ok()?.path().read_link().ok()).collect();
    let is_own_listener = |row: &Vec<&str>| row[3] == "0A" && own.contains(&format!("socket:[{}]", row[9]).into());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let listeners = table.lines().map(|row| row.split_whitespace().collect()).filter(is_own_listener);
    assert_eq!(listeners.count(), 2, "only the internal ports are open");
    until("the line that Testcontainers waits for", || redis.log().contains("* Ready to accept connections"));
}

#[test]
fn paths_begin_at_dir_and_an_include_may_have_wildcards() {
    let files = [
        ("redis.conf", "aclfile users.acl\ndir base\ninclude conf.d/*.conf\ninclude none/*.conf"),
        ("base/conf.d/1.conf", "databases 8\nacl-pubsub-default allchannels"),
        ("base/conf.d/2.conf", "databases 2"),
        ("base/conf.d/.hidden.conf", "nonsense"),
        ("base/users.acl", "user ann on >pw +publish\nuser bob on >pw resetchannels +publish"),
    ];
    let redis = AsRedis::start(&["redis-server", "redis.conf"], &files);
    assert_eq!(redis.cli("config get acl-pubsub-default databases"), "acl-pubsub-default allchannels databases 2");
    assert!(redis.cli("swapdb 0 2").contains("DB index is out of range"));
    assert_eq!(["select 1", "select 2"].map(|words| redis.cli(words)), ["OK", "ERR DB index is out of range"]);
    assert_eq!(redis.cli("acl setuser eve on >pw (+publish)"), "OK");
    let may_publish = |user| redis.cli(&format!("--user {user} -a pw publish news x")) == "0";
    assert_eq!(["ann", "bob", "eve"].map(may_publish), [true, false, true]);
}

#[test]
fn it_starts_without_a_writable_temporary_folder() {
    assert_eq!(AsRedis::start(&["--save", "", "TMPDIR=/proc"], &[]).cli("ping"), "PONG");
}

#[test]
fn a_transaction_that_lowers_the_memory_limit_still_runs() {
    let redis = AsRedis::start(&["redis-server"], &[]);
    let mut client = redis.server.client();
    client.set::<_, _, ()>("other", 1).unwrap();
    redis::pipe().atomic().set("a", 1).cmd("CONFIG").arg(&["SET", "maxmemory", "1"]).exec(&mut client).unwrap();
    assert_eq!(["get a", "config get maxmemory"].map(|words| redis.cli(words)), ["1", "maxmemory 1"]);
}

#[test]
fn a_setting_that_cannot_be_ignored_is_refused_with_its_place() {
    for (words, cause) in [
        (&["--rename-command", "FLUSHALL", "secret"][..], "cannot be renamed"),
        (&["--rename-command", "FLUSHAL", ""], "there is no command FLUSHAL"),
        (&["--user", "app", "+@al"], "the arguments: user"),
        (&["--tls-port", "6380"], "spec.tls"),
        (&["--slaveof", "other", "6379"], "cannot be a replica"),
        (&["--min-replicas-to-write", "1"], "minInSync"),
        (&["--loadmodule", "json.so"], "modules"),
        (&["--requirepas", "secret"], "requirepas: neither Redis nor Valkey"),
        (&["--requirepass", "secret", "too"], "one value"),
        (&["--requirepass"], "one value"),
        (&["--daemonize no --requirepass secret"], "an argument of its own"),
        (&["--databases", "16", "-requirepass", "secret"], "one value"),
        (&["--logfile", "--requirepass=secret"], "needs a value"),
        (&["--bind", "127.0.0.1", "redis.conf"], "must precede"),
        (&["--maxmemory-policy", "lru"], "allkeys-lru"),
        (&["--timeout", "soon"], "the arguments: timeout"),
        (&["missing.conf"], "cannot read missing.conf"),
        (&["standalone", "REDIS_TLS_ENABLED=yes"], "REDIS_TLS_ENABLED"),
        (&["standalone", "REDIS_DISABLE_COMMANDS=FLUSHALL,KEY"], "REDIS_DISABLE_COMMANDS"),
        (&["--databases", "32"], "databases: it must be 1 to 16"),
        (&["--port", "0"], "port 0 needs `unixsocket`"),
        (&["--unixsocketgroup", "web"], "unixsocketgroup"),
        (&["--cluster-enabled", "yes", "--cluster-announce-port", "1"], "cluster-announce-port"),
        (&["--import-mode", "yes"], "import-mode"),
        (&["memcached", "-m", "256"], "standalone --memcached-port 11211"),
        (&["sh", "-c", "redis-server"], "no shell"),
        (&["redis-server", "RINGMASTER_MEMBER=1"], "is for a member"),
    ] {
        let (status, message) = failure(words);
        assert!(status == Some(2) && message.contains(cause) && !message.contains("secret"), "{words:?}: {message}");
    }
}

#[test]
fn config_set_changes_the_limit_the_policy_and_the_password() {
    let redis = AsRedis::start(&["redis-server"], &[]);
    let mut client = redis.server.client();
    assert_eq!(redis.cli("config set maxmemory 4mb timeout 500"), "OK");
    let refused = (0..200).find_map(|key| client.set::<_, _, ()>(key, vec![7_u8; 50_000]).err());
    assert_eq!(refused.unwrap().code(), Some("OOM"));
    assert_eq!(redis.cli("config set maxmemory-policy ALLKEYS-LFU"), "OK");
    (200..400).for_each(|key| client.set(key, vec![7_u8; 50_000]).unwrap());
    assert_eq!(redis.cli("config set maxmemory 1mb"), "OK");
    until("evictions", || redis.cli("dbsize").parse::<u32>().unwrap() < 25);
    assert!(redis.cli("config set maxmemory 0 maxmemory-policy none").starts_with("ERR"));
    assert_eq!(redis.cli("config get maxmemory"), "maxmemory 1048576");

    redis::cmd("CONFIG").arg(&["SET", "requirepass", "new"]).exec(&mut client).unwrap();
    assert!(redis.cli("ping").starts_with("NOAUTH"));
    redis::cmd("PING").exec(&mut client).expect("an open connection stays authenticated");
    assert_eq!([redis.cli("-a new config set requirepass "), redis.cli("ping")], ["OK", "PONG"]);
}

#[test]
fn a_link_with_the_name_of_the_client_is_the_client() {
    let redis = AsRedis::start(&["redis-server"], &[]);
    let link = redis.server.scratch.path().join("valkey-cli");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_ringmaster-node"), &link).unwrap();
    let status = |port: u16, words: &[&str]| {
        Command::new(&link)
            .args(["-h", "localhost", "-p", &port.to_string()])
            .args(words)
            .output()
            .unwrap()
            .status
            .code()
    };
    let port = redis.server.port;
    assert_eq!([status(port, &["incrby", "a", "-1"]), status(port, &["nosuch"])], [Some(0); 2]);
    assert_eq!([status(port, &["-e", "nosuch"]), status(free_ports(1), &["ping"])], [Some(1); 2]);
    assert_eq!(redis.cli("mget a missing a"), "-1  -1");
}

#[test]
fn a_failed_import_serves_nothing_and_is_repeated_until_it_succeeds() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("appendonly.aof");
    let set = "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n";
    std::fs::write(&file, format!("{set}*1\r\n$6\r\nTS.ADD\r\n")).unwrap();
    for _ in 0..2 {
        let (status, message) = failure(&["standalone", &dir_flag(&dir)]);
        assert!(status == Some(1) && message.contains("appendonly.aof") && message.contains("module"), "{message}");
    }
    std::fs::write(&file, set).unwrap();
    // Each server is killed as soon as it has answered. Only the first one reads the file.
    for _ in 0..2 {
        assert_eq!(Server::start(&[&dir_flag(&dir)]).client().get::<_, u8>("a").unwrap(), 1);
        std::fs::write(&file, "damaged").unwrap();
    }
    let unsaved = format!("REDIS_ARGS=--save '' --dir {}", dir.path().display());
    assert_eq!(Server::start(&[&unsaved]).client().get::<_, u8>("a").unwrap(), 1, "stored data stays in use");
}

#[test]
fn an_interrupted_import_neither_loses_nor_repeats_a_command() {
    const PUSHES: usize = 20_000;
    let log = format!("*3\r\n$5\r\nRPUSH\r\n$4\r\nlist\r\n$200\r\n{:0200}\r\n", 0).repeat(PUSHES);
    // The signals come later each time, until the server is ready before them.
    for delay in (0..).map(|round| Duration::from_millis(10 << round)) {
        let mut was_ready = false;
        for signal in [Signal::KILL, Signal::TERM] {
            let dir = TempDir::new().unwrap();
            let port = free_ports(3);
            std::fs::write(dir.path().join("appendonly.aof"), &log).unwrap();
            let mut first = KillOnDrop(command(port, &["standalone", &dir_flag(&dir)]).spawn().unwrap());
            thread::sleep(delay);
            was_ready = is_healthy(port);
            assert_eq!(first.try_wait().unwrap(), None, "the first server exited by itself");
            first.signal(signal);
            until("the first server to exit", || first.try_wait().unwrap());
            let length: usize = Server::start(&[&dir_flag(&dir)]).client().llen("list").unwrap();
            assert_eq!(length, PUSHES, "{signal:?} after {delay:?}");
        }
        if was_ready {
            return;
        }
    }
}

#[test]
fn files_that_exceed_the_memory_limit_are_loaded_and_then_evicted() {
    let set = |key: u32| format!("*3\r\n$3\r\nSET\r\n$4\r\n{key}\r\n$4000\r\n{key:04000}\r\n");
    let log: String = (1_000..5_000).map(set).collect();
    let start =
        |policy| AsRedis::start(&["--maxmemory 4mb", "--maxmemory-policy", policy], &[("data/appendonly.aof", &log)]);
    let keeping = start("noeviction");
    assert_eq!(keeping.cli("dbsize"), "4000");
    until("the limit", || keeping.cli("set 1000 new").starts_with("OOM"));
    let evicting = start("allkeys-lru");
    until("evictions", || (1..1_100).contains(&evicting.cli("dbsize").parse::<u32>().unwrap()));
}

#[test]
fn the_log_says_so_if_it_starts_empty_beside_files_of_redis() {
    let redis = AsRedis::start(&["--appendonly", "no"], &[("data/appendonly.aof", "*1\r\n$6\r\nNOSUCH\r\n")]);
    until("the warning", || redis.log().contains("its folder has files of Redis"));
}
