//! Enables TLS on a cluster under load, requires it, renews the certificate, and disables TLS again. No client may
//! notice, with or without TLS.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::fixture::{COPIES, Fixture, ROLLOUT_TIMEOUT};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::ledgers::UnsampledLedgers;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run, run_with_input, wait_for};
use ringmaster_ring::TlsUse;
use serde_json::{Value, json};

use crate::run_test;

const SECRET: &str = "sessions-tls";
/// Writes to every shard, with a client that verifies the members' host names against the certificate.
const CLIENT: &str = "
import signal, sys
signal.alarm(30)
sys.path.insert(0, '/clients/python')
import redis
cache = redis.RedisCluster(host=sys.argv[1], ssl=True, ssl_ca_data=sys.argv[2], ssl_check_hostname=True, dynamic_startup_nodes=False)
for at in range(100):
    cache.set(f'tls:{at}', at)
    assert cache.get(f'tls:{at}') == str(at).encode()
";

#[test]
fn tls_is_enabled_and_disabled_while_clients_write() {
    run_test("tls_is_enabled_and_disabled_while_clients_write", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let first = Certificate::new(&fixture, 30).await?;
        let second = Certificate::new(&fixture, 60).await?;
        first.apply().await?;
        let mut run = Run::start(&fixture, &fixture.cache, "tls-comes", &[]).await?;
        run.control_phase().await?;
        run.phase("TLS comes").await?;
        fixture.cache.patch(&json!({ "tls": { "secretName": SECRET, "mode": "Optional" } })).await?;
        wait_for_mode(&fixture, TlsUse::Optional).await?;
        fixture.cache.wait_settled(ROLLOUT_TIMEOUT).await?;
        write_over_tls(&fixture, &first.pem).await?;
        check_peer_tls(&fixture).await?;
        run.finish().await?.check_no_disruption(COPIES)?;

        let ledger = require_renew_and_drain(&fixture, &first, &second).await;
        // Do this even after a failure, because later tests use clients without TLS.
        set_mode(&fixture, TlsUse::Optional).await?;
        let over_tls = ledger?.finish_and_check().await;

        let mut run = Run::start(&fixture, &fixture.cache, "tls-goes", &[]).await?;
        run.phase("TLS goes").await?;
        let with_certificate = fixture.cache.pods().await?;
        fixture.cache.patch(&json!({ "tls": Value::Null })).await?;
        wait_for_mode(&fixture, TlsUse::Off).await?;
        // The ring changes first, and the status may not show the rolling update yet.
        wait_for("the members with a certificate to go", ROLLOUT_TIMEOUT, || async {
            let left = fixture.cache.pods().await?.into_keys().filter(|pod| with_certificate.contains_key(pod)).count();
            Ok(if left == 0 { Ok(()) } else { Err(format!("{left} are left")) })
        })
        .await?;
        fixture.cache.wait_settled(ROLLOUT_TIMEOUT).await?;
        ensure!(write_over_tls(&fixture, &second.pem).await.is_err(), "there is TLS without a certificate");
        run.finish().await?.check_no_disruption(COPIES).and(over_tls)
    });
}

/// Requires TLS, renews the certificate and drains a node. Returns the ledger that wrote throughout. The drain uses the
/// time that Kubernetes needs to deliver the renewed Secret to the pods.
async fn require_renew_and_drain(
    fixture: &Fixture,
    first: &Certificate,
    second: &Certificate,
) -> Result<UnsampledLedgers> {
    let mut ledger = UnsampledLedgers::over_tls(fixture, &format!("{}{}", first.pem, second.pem)).await?;
    ledger.phase("TLS is required").await?;
    set_mode(fixture, TlsUse::Required).await?;
    ledger.phase("renewal and drain").await?;
    second.apply().await?;
    let (primary, _) = fixture.cache.primary_and_replica(0).await?;
    let pod = fixture.cache.pod(primary).await?;
    let drained = fixture.kubernetes.drain(node_of(&pod).context("the primary has no node")?, 300).await;
    fixture.kubernetes.uncordon_all().await?;
    drained?;
    fixture.cache.wait_settled(ROLLOUT_TIMEOUT).await?;
    wait_for("the renewed certificate to be shown", Duration::from_secs(180), || async {
        Ok(write_over_tls(fixture, &second.pem).await.map_err(|error| format!("{error:#}")))
    })
    .await?;
    Ok(ledger)
}

async fn set_mode(fixture: &Fixture, mode: TlsUse) -> Result<()> {
    fixture.cache.patch(&json!({ "tls": { "mode": format!("{mode:?}") } })).await?;
    wait_for_mode(fixture, mode).await
}

async fn wait_for_mode(fixture: &Fixture, expected: TlsUse) -> Result<()> {
    wait_for(&format!("TLS to be {expected:?} by the ring"), ROLLOUT_TIMEOUT, || async {
        let tls = fixture.cache.ring().await?.settings.tls;
        Ok(if tls == expected { Ok(()) } else { Err(format!("it is {tls:?}")) })
    })
    .await
}

/// Checks that every member has used only TLS for peer connections, including to the members that it replaced, and
/// still serves metrics without TLS.
async fn check_peer_tls(fixture: &Fixture) -> Result<()> {
    let ring = fixture.cache.ring().await?;
    for (id, _) in ring.members.iter().filter(|(_, member)| member.is_active()) {
        let pod = fixture.cache.pod_name(*id);
        let metrics = wait_for("a member's metrics", Duration::from_secs(30), || async {
            Ok(fixture.cache.http_get(&pod, "metrics").await.map_err(|error| format!("{error:#}")))
        })
        .await?;
        let [encrypted, plain] = ["tls", "plain"].map(|kind| {
            let name = format!("ringmaster_peer_{kind}_connections_total ");
            metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
        });
        ensure!(
            encrypted > Some(0) && plain == Some(0),
            "{pod}: {encrypted:?} connections with TLS, {plain:?} without"
        );
    }
    Ok(())
}

struct Certificate {
    pem: String,
    key: String,
}

impl Certificate {
    /// Creates a self-signed certificate, as the guide does.
    async fn new(fixture: &Fixture, days: u32) -> Result<Self> {
        let cluster = &fixture.cache.name;
        let names = format!("subjectAltName=DNS:{cluster},DNS:*.{cluster}-members.{NAMESPACE}.svc");
        let days = days.to_string();
        let arguments = [
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-days",
            &days,
            "-subj",
            "/CN=sessions",
            "-addext",
            &names,
            "-keyout",
            "-",
            "-out",
            "-",
        ];
        let output = run("openssl", &arguments).await?;
        let at = output.find("-----BEGIN CERTIFICATE-----").unwrap_or(output.len());
        let (key, pem) = output.split_at(at);
        Ok(Self { pem: pem.to_owned(), key: key.to_owned() })
    }

    async fn apply(&self) -> Result<()> {
        apply_tls_secret(SECRET, &self.pem, &self.key).await
    }
}

pub(crate) async fn apply_tls_secret(name: &str, certificate: &str, key: &str) -> Result<()> {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": name, "namespace": NAMESPACE },
        "stringData": { "tls.crt": certificate, "tls.key": key },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &secret.to_string()).await?;
    Ok(())
}

async fn write_over_tls(fixture: &Fixture, authority: &str) -> Result<()> {
    let pod = fixture.ledger_pod(&[]).await?;
    let client = ["/usr/bin/python3", "-c", CLIENT, &fixture.cache.name, authority];
    kubectl(&[&["-n", NAMESPACE, "exec", &pod, "--"], &client[..]].concat()).await?;
    Ok(())
}
