//! Checks that a cluster that requires client certificates admits redis-py with a certificate, and the kubectl plugin,
//! but no other client.

use std::time::Duration;

use anyhow::{Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, plugin, run, run_with_input, wait_for};
use serde_json::json;

use crate::run_test;
use crate::tls::apply_tls_secret;

const NAME: &str = "mutual";
const CA_SECRET: &str = "mutual-ca";
const TIMEOUT: Duration = Duration::from_secs(180);
/// Writes to each host, and prints the user or the error. The certificate goes into a memfd, because the pod has no
/// writable folder.
const CLIENT: &str = "
import os, signal, sys
signal.alarm(30)
sys.path.insert(0, '/clients/python')
import redis
authority, own, *hosts = sys.argv[1:]
options = {'retry': redis.retry.Retry(redis.backoff.NoBackoff(), 0), 'ssl_ca_data': authority, 'ssl_check_hostname': False}
if own != 'none':
    file = os.memfd_create('own')
    os.write(file, own.encode())
    options['ssl_certfile'] = f'/proc/self/fd/{file}'
for host in hosts:
    try:
        cache = redis.Redis(host=host, ssl=True, decode_responses=True, **options)
        cache.set('shop:greeting', 'hello')
        print(cache.acl_whoami())
    except redis.RedisError as error:
        print(error)
";

#[test]
fn only_clients_with_a_certificate_get_in() {
    run_test("only_clients_with_a_certificate_get_in", |fixture| async move {
        fixture.ensure_operator().await?;
        fixture.ensure_ledgers().await?;
        let (server, client_pem) = create_secrets().await?;
        let cache = Cache::new(&fixture.kubernetes, NAME);
        let users = json!([
            { "name": "default", "rules": "nopass ~* +@read +@connection" },
            { "name": "shop", "rules": "resetpass ~shop:* +@all" },
        ]);
        let spec = json!({
            "shards": 1, "copies": 2, "clusterMode": false, "memory": { "max": "64Mi" }, "auth": { "users": users },
            "tls": { "secretName": "mutual-tls", "clientCertificates": { "caSecretName": CA_SECRET, "userFrom": "CN" } },
        });
        cache.apply(&spec).await?;
        cache.wait_settled(TIMEOUT).await?;
        let (_, replica) = cache.primary_and_replica(0).await?;
        let replica = cache.pod(replica).await?.status.and_then(|status| status.pod_ip).unwrap_or_default();
        let pod = fixture.ledger_pod(&[]).await?;
        for (client_pem, expected) in [(client_pem.as_str(), "shop"), ("none", "certificate required")] {
            let words = [
                "-n",
                NAMESPACE,
                "exec",
                &pod,
                "--",
                "/usr/bin/python3",
                "-c",
                CLIENT,
                &server,
                client_pem,
                NAME,
                &replica,
            ];
            let is_expected =
                |line: &&str| if client_pem == "none" { line.contains(expected) } else { *line == expected };
            wait_for(
                &format!("the Service and the replica to answer: {expected}"),
                Duration::from_secs(45),
                || async {
                    let output = kubectl(&words).await?;
                    ensure!(
                        client_pem != "none" || output.lines().all(|line| line.starts_with("Error")),
                        "it got in: {output}"
                    );
                    Ok(if output.lines().filter(is_expected).count() == 2 { Ok(()) } else { Err(output) })
                },
            )
            .await?;
        }
        let read = run(plugin()?, &["cli", NAME, "-n", NAMESPACE, "--", "GET", "shop:greeting"]).await?;
        ensure!(read.trim() == "hello", "the plugin read {read}");
        let refusal =
            cache.patch(&json!({ "tls": { "mode": "Optional" } })).await.err().map(|error| format!("{error:#}"));
        ensure!(refusal.as_ref().is_some_and(|message| message.contains("plaintext clients")), "{refusal:?}");
        cache.delete().await
    });
}

/// Creates the TLS Secrets. Returns the server's certificate, and the client's certificate with its key.
async fn create_secrets() -> Result<(String, String)> {
    let names = [NAME.to_owned(), format!("{NAME}.{NAMESPACE}.svc"), format!("*.{NAME}-members.{NAMESPACE}.svc")];
    let server = rcgen::generate_simple_self_signed(names)?;
    apply_tls_secret("mutual-tls", &server.cert.pem(), &server.signing_key.serialize_pem()).await?;
    let mut ca = CertificateParams::default();
    let mut client = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    client.is_ca = IsCa::ExplicitNoCa;
    client.distinguished_name.push(DnType::CommonName, "shop");
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": CA_SECRET, "namespace": NAMESPACE },
        "stringData": { "ca.crt": ca.pem() },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &secret.to_string()).await?;
    Ok((server.cert.pem(), client.signed_by(&key, &ca)?.pem() + &key.serialize_pem()))
}
