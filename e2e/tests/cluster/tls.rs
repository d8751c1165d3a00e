//! TLS comes to a cluster that is written to, its certificate is renewed, and it leaves again: nobody who goes without notices.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES};
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run, run_with_input, until};
use ringmaster_ring::TlsUse;
use serde_json::{Value, json};

use crate::claim;

const SECRET: &str = "sessions-tls";
/// Writes to every shard, as a client that looks for members' names in the certificate.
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
        let first = put_certificate(&bed, 30).await?;
        let mut run = Run::start(&bed, &bed.cache, "tls", &[]).await?;
        run.control().await?;
        run.phase("TLS comes").await?;
        bed.cache.patch(&json!({ "tls": { "secretName": SECRET, "mode": "Optional" } })).await?;
        in_ring(&bed, TlsUse::Optional).await?;
        bed.cache.settled(Duration::from_secs(300)).await?;
        use_tls(&bed, &first).await?;
        members_use_tls(&bed).await?;
        run.phase("renewal").await?;
        let second = put_certificate(&bed, 60).await?;
        until("the renewed certificate to be shown", Duration::from_secs(180), || async {
            Ok(use_tls(&bed, &second).await.map_err(|error| format!("{error:#}")))
        })
        .await?;
        run.phase("TLS goes").await?;
        bed.cache.patch(&json!({ "tls": Value::Null })).await?;
        in_ring(&bed, TlsUse::Off).await?;
        bed.cache.settled(Duration::from_secs(300)).await?;
        ensure!(use_tls(&bed, &second).await.is_err(), "there is TLS without a certificate");
        run.finish().await?.must_be_flawless(COPIES)
    });
}

async fn in_ring(bed: &Bed, wanted: TlsUse) -> Result<()> {
    until(&format!("TLS to be {wanted:?} by the ring"), Duration::from_secs(300), || async {
        let tls = bed.cache.ring().await?.settings.tls;
        Ok(if tls == wanted { Ok(()) } else { Err(format!("it is {tls:?}")) })
    })
    .await
}

/// Every member has talked to the others over TLS alone, also to those that it replaced, and tells its metrics without.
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

/// Makes a certificate that is its own authority, as the guide does, and puts it into the Secret. Returns it.
async fn put_certificate(bed: &Bed, days: u32) -> Result<String> {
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
    let (key, certificate) = made.split_at(at);
    put_secret(SECRET, certificate, key).await?;
    Ok(certificate.to_owned())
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
