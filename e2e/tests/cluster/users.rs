//! Adds, changes and removes users, and rotates a password, while members are replaced and other clients write. Each
//! change must apply to all members at once, and no other client may notice.

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture, ROLLOUT_TIMEOUT};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input};
use serde_json::{Value, json};

use crate::run_test;

const SECRET: &str = "shop-cache";
/// Once one member has applied a change of a user, the others must apply it within this time.
const PROPAGATION_TIMEOUT_MS: u64 = 2_000;

/// Tries a user's password at all members until all give the expected result, and prints for how many ms they
/// disagreed. The first argument after the host is an optional command to run first.
const AWAIT_AGREEMENT: &str = "
import signal, sys, time
signal.alarm(120)
sys.path.insert(0, '/clients/python')
import redis
host, command, user, password, wanted = sys.argv[1:]

# By default redis-py repeats a refused AUTH for seconds.
once = {'retry': redis.retry.Retry(redis.backoff.NoBackoff(), 0), 'socket_connect_timeout': 2, 'socket_timeout': 2}

def admits(address):
    try:
        redis.Redis(host=address[0], port=address[1], username=user, password=password, **once).ping()
        return 'yes'
    except redis.AuthenticationError:
        return 'no'
    except (redis.ConnectionError, redis.TimeoutError):
        return None  # The member was replaced.

def answers():
    ranges = redis.Redis(host=host, socket_timeout=5).execute_command('CLUSTER SLOTS')
    ranges = ranges.values() if isinstance(ranges, dict) else ranges
    nodes = set()
    for row in ranges:
        nodes |= {row['primary'], *row['replicas']} if isinstance(row, dict) else {(node[0].decode(), node[1]) for node in row[2:]}
    return {admits(node[:2]) for node in nodes} - {None}

began = None
if command:
    redis.Redis(host=host).execute_command(*command.split(' '))
    began = time.monotonic()
while True:
    found = answers()
    if began is None and wanted in found:
        began = time.monotonic()
    if found == {wanted}:
        print(int((time.monotonic() - began) * 1000))
        break
";

/// Writes as a user until a stop key exists. Exits on any error.
const WRITE: &str = "
import itertools, signal, sys
signal.alarm(900)
sys.path.insert(0, '/clients/python')
import redis
host, password = sys.argv[1:]
cache = redis.RedisCluster(host=host, username='shop', password=password, cluster_error_retry_attempts=10)
for at in itertools.count():
    cache.set(f'shop:{at % 1000}', at)
    assert cache.get(f'shop:{at % 1000}') == str(at).encode()
    if cache.exists(f'shop:stop:{password}'):
        break
";

/// Sets the stop key, with a TTL so that it is gone before the test is run again.
const STOP: &str = "
import sys
sys.path.insert(0, '/clients/python')
import redis
host, password = sys.argv[1:]
redis.RedisCluster(host=host).set(f'shop:stop:{password}', 1, ex=30)
";

#[test]
fn user_changes_apply_everywhere_at_once_while_members_are_replaced() {
    run_test("user_changes_apply_everywhere_at_once_while_members_are_replaced", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let pod = fixture.ledger_pod(&[]).await?;
        let users = Users { fixture: &fixture, pod: &pod };
        apply_passwords("first").await?;
        let mut run = Run::start(&fixture, &fixture.cache, "users", &[]).await?;
        run.control_phase().await?;
        run.phase("a user comes").await?;
        // The ledgers do not log in, so the default user must keep working without a password.
        let default_user = json!({ "name": "default", "rules": "nopass ~* &* +@all" });
        let shop = json!({ "name": "shop", "rules": "~shop:* &* +@all", "passwordSecret": { "name": SECRET } });
        fixture.cache.patch(&json!({ "auth": { "users": [default_user, shop] } })).await?;
        users.check_shop_login("from the resource", "", "first", "yes").await?;

        run.phase("exchange in a roll").await?;
        let cpu = format!("{}m", 341 + std::process::id() % 40);
        fixture.cache.patch(&json!({ "resources": { "requests": { "cpu": cpu } } })).await?;
        let (written, rotated) = tokio::join!(users.write("first"), async {
            apply_passwords("first\nsecond").await?;
            users.trigger_reconcile().await?;
            let agreed = users.check_shop_login("second password", "", "second", "yes").await;
            users.stop("first").await.and(agreed)
        });
        rotated?;
        written.context("who had the old password noticed the exchange")?;
        let (written, rotated) = tokio::join!(users.write("second"), async {
            apply_passwords("second").await?;
            users.trigger_reconcile().await?;
            let agreed = users.check_shop_login("first password withdrawn", "", "first", "no").await;
            let settled = fixture.cache.wait_settled(ROLLOUT_TIMEOUT).await;
            users.stop("second").await.and(agreed).and(settled)
        });
        rotated?;
        written.context("who has the new password noticed the end of the old one")?;

        run.phase("clients change users").await?;
        users.check_login("job", "added", "ACL SETUSER job on >one +@all", "one", "yes").await?;
        users.check_login("job", "changed", "ACL SETUSER job <one >two", "two", "yes").await?;
        users.check_login("job", "removed", "ACL DELUSER job", "two", "no").await?;
        run.phase("the users go").await?;
        fixture.cache.patch(&json!({ "auth": { "users": Value::Null } })).await?;
        users.check_shop_login("withdrawn by the resource", "", "second", "no").await?;
        run.finish().await?.check_no_disruption(COPIES)
    });
}

struct Users<'a> {
    fixture: &'a Fixture,
    /// The pod in which clients run.
    pod: &'a str,
}

impl Users<'_> {
    async fn python(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let exec =
            ["-n", NAMESPACE, "exec", self.pod, "--", "/usr/bin/python3", "-c", program, &self.fixture.cache.name];
        kubectl(&[&exec[..], arguments].concat()).await
    }

    async fn check_shop_login(&self, change: &str, command: &str, password: &str, expected: &str) -> Result<()> {
        self.check_login("shop", change, command, password, expected).await
    }

    /// Checks that all members reach the expected login result in time.
    async fn check_login(&self, user: &str, change: &str, command: &str, password: &str, expected: &str) -> Result<()> {
        let took = self.python(AWAIT_AGREEMENT, &[command, user, password, expected]).await?;
        let took_ms: u64 = took.trim().parse().with_context(|| took.clone())?;
        record(&self.fixture.settings, "users", change, format!("everywhere after {took_ms} ms"))?;
        ensure!(took_ms <= PROPAGATION_TIMEOUT_MS, "{user}, {change}: members did not agree for {took_ms} ms");
        Ok(())
    }

    async fn write(&self, password: &str) -> Result<()> {
        self.python(WRITE, &[password]).await.map(drop)
    }

    /// Stops the writer that uses this password.
    async fn stop(&self, password: &str) -> Result<()> {
        self.python(STOP, &[password]).await.map(drop)
    }

    /// Makes the operator reread Secrets. It does so every 30 s, and immediately after the resource changes.
    async fn trigger_reconcile(&self) -> Result<()> {
        let now = format!("exchanged={}", std::time::UNIX_EPOCH.elapsed()?.as_millis());
        kubectl(&["-n", NAMESPACE, "annotate", "--overwrite", "cachecluster", &self.fixture.cache.name, &now])
            .await
            .map(drop)
    }
}

async fn apply_passwords(lines: &str) -> Result<()> {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": SECRET, "namespace": NAMESPACE },
        "stringData": { "password": lines },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &secret.to_string()).await.map(drop)
}
