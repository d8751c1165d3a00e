//! Enables TLS on a cluster under load, requires it, renews the certificate, and disables TLS again. No client may
//! notice, with or without TLS.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, ROLLS};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::ledgers::UnsampledLedgers;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run, run_with_input, until};
use ringmaster_ring::TlsUse;
use serde_json::{Value, json};

use crate::claim;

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
fn tls_comes_and_goes_while_clients_write() {
    claim("tls_comes_and_goes_while_clients_write", |bed| async move {
        bed.preloaded().await?;
        let (first, second) = (Certificate::new(&bed, 30).await?, Certificate::new(&bed, 60).await?);
        first.put().await?;
        let mut run = Run::start(&bed, &bed.cache, "tls-comes", &[]).await?;
        run.control().await?;
        run.phase("TLS comes").await?;
        bed.cache.patch(&json!({ "tls": { "secretName": SECRET, "mode": "Optional" } })).await?;
        in_ring(&bed, TlsUse::Optional).await?;
        bed.cache.settled(ROLLS).await?;
        use_tls(&bed, &first.pem).await?;
        members_use_tls(&bed).await?;
        run.finish().await?.must_be_flawless(COPIES)?;

        let ledger = require_renew_and_drain(&bed, &first, &second).await;
        // Do this even after a failure, because later tests use clients without TLS.
        set_mode(&bed, TlsUse::Optional).await?;
        let over_tls = ledger?.finish_flawless().await;

        let mut run = Run::start(&bed, &bed.cache, "tls-goes", &[]).await?;
        run.phase("TLS goes").await?;
        let with_certificate = bed.cache.pods().await?;
        bed.cache.patch(&json!({ "tls": Value::Null })).await?;
        in_ring(&bed, TlsUse::Off).await?;
        // The ring changes first, and the status may not show the rolling update yet.
        until("the members with a certificate to go", ROLLS, || async {
            let left = bed.cache.pods().await?.into_keys().filter(|pod| with_certificate.contains_key(pod)).count();
            Ok(if left == 0 { Ok(()) } else { Err(format!("{left} are left")) })
        })
        .await?;
        bed.cache.settled(ROLLS).await?;
        ensure!(use_tls(&bed, &second.pem).await.is_err(), "there is TLS without a certificate");
        run.finish().await?.must_be_flawless(COPIES).and(over_tls)
    });
}

/// Requires TLS, renews the certificate and drains a node. Returns the ledger that wrote throughout. The drain uses the
/// time that Kubernetes needs to deliver the renewed Secret to the pods.
async fn require_renew_and_drain(bed: &Bed, first: &Certificate, second: &Certificate) -> Result<UnsampledLedgers> {
    let mut ledger = UnsampledLedgers::over_tls(bed, &format!("{}{}", first.pem, second.pem)).await?;
    ledger.phase("TLS is required").await?;
    set_mode(bed, TlsUse::Required).await?;
    ledger.phase("renewal and drain").await?;
    second.put().await?;
    let (primary, _) = bed.cache.primary_and_replica(0).await?;
    let pod = bed.cache.pod(primary).await?;
    let drained = bed.kubernetes.drain(node_of(&pod).context("the primary has no node")?, 300).await;
    bed.kubernetes.uncordon_all().await?;
    drained?;
    bed.cache.settled(ROLLS).await?;
    until("the renewed certificate to be shown", Duration::from_secs(180), || async {
        Ok(use_tls(bed, &second.pem).await.map_err(|error| format!("{error:#}")))
    })
    .await?;
    Ok(ledger)
}

async fn set_mode(bed: &Bed, mode: TlsUse) -> Result<()> {
    bed.cache.patch(&json!({ "tls": { "mode": format!("{mode:?}") } })).await?;
    in_ring(bed, mode).await
}

async fn in_ring(bed: &Bed, wanted: TlsUse) -> Result<()> {
    until(&format!("TLS to be {wanted:?} by the ring"), ROLLS, || async {
        let tls = bed.cache.ring().await?.settings.tls;
        Ok(if tls == wanted { Ok(()) } else { Err(format!("it is {tls:?}")) })
    })
    .await
}

/// Checks that every member has used only TLS for peer connections, including to the members that it replaced, and
/// still serves metrics without TLS.
async fn members_use_tls(bed: &Bed) -> Result<()> {
    let ring = bed.cache.ring().await?;
    for (id, _) in ring.members.iter().filter(|(_, member)| member.is_active()) {
        let pod = bed.cache.pod_name(*id);
        let metrics = until("a member's metrics", Duration::from_secs(30), || async {
            Ok(bed.cache.ask(&pod, "metrics").await.map_err(|error| format!("{error:#}")))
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
    async fn new(bed: &Bed, days: u32) -> Result<Self> {
        let cluster = &bed.cache.name;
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
        let made = run("openssl", &arguments).await?;
        let at = made.find("-----BEGIN CERTIFICATE-----").unwrap_or(made.len());
        let (key, pem) = made.split_at(at);
        Ok(Self { pem: pem.to_owned(), key: key.to_owned() })
    }

    async fn put(&self) -> Result<()> {
        put_secret(SECRET, &self.pem, &self.key).await
    }
}

pub(crate) async fn put_secret(name: &str, certificate: &str, key: &str) -> Result<()> {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": name, "namespace": NAMESPACE },
        "stringData": { "tls.crt": certificate, "tls.key": key },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &secret.to_string()).await?;
    Ok(())
}

async fn use_tls(bed: &Bed, authority: &str) -> Result<()> {
    let pod = bed.ledger_pod(&[]).await?;
    let client = ["/usr/bin/python3", "-c", CLIENT, &bed.cache.name, authority];
    kubectl(&[&["-n", NAMESPACE, "exec", &pod, "--"], &client[..]].concat()).await?;
    Ok(())
}
