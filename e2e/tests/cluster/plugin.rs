//! Runs `kubectl ringmaster` as it is run in companies: with several contexts, behind a proxy, and against a control
//! plane that cannot reach the members' port.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::applications::CONTROL_PLANE;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, plugin, run};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::run_test;

const FIREWALL_RULE: &str = "OUTPUT --protocol tcp --dport 8379 --jump DROP";

#[test]
fn it_reaches_members_by_context_behind_a_proxy_and_a_firewall() {
    run_test("it_reaches_members_by_context_behind_a_proxy_and_a_firewall", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let iptables = async |action: &str| {
            let command = format!("iptables {action} {FIREWALL_RULE}");
            node_tool(&fixture.settings.root, &["sh", CONTROL_PLANE, &command]).await
        };
        check_commands(&fixture).await.context("without a firewall")?;
        iptables("--insert").await?;
        let outcome = check_commands(&fixture).await.context("with port 8379 closed");
        iptables("--delete").await?;
        outcome
    });
}

async fn check_commands(fixture: &Fixture) -> Result<()> {
    // Loopback is never proxied, so the server is named by its node's address.
    let node = kubectl(&["get", "node", CONTROL_PLANE, "-o", "jsonpath={.status.addresses[0].address}"]).await?;
    let server = format!("{node}:6443");
    let mut kubeconfig: Value =
        serde_json::from_str(&kubectl(&["config", "view", "--raw", "--minify", "-o=json"]).await?)?;
    kubeconfig["clusters"][0]["cluster"]["server"] = format!("https://{server}").into();
    kubeconfig["contexts"][0]["name"] = "wanted".into();
    kubeconfig["current-context"] = "missing".into();
    let file = fixture.settings.root.join("target/e2e/plugin-kubeconfig");
    std::fs::write(&file, kubeconfig.to_string())?;

    let (proxy, tunnels) = start_proxy(server).await?;
    let program = plugin()?;
    let name = fixture.cache.name.as_str();
    for (no_proxy, is_proxied) in [("localhost,127.0.0.1,".to_owned(), true), (format!(".example,{node}"), false)] {
        let variables =
            [format!("KUBECONFIG={}", file.display()), format!("HTTPS_PROXY={proxy}"), format!("NO_PROXY={no_proxy}")];
        let start = variables.iter().chain([&program]).map(String::as_str).collect::<Vec<_>>();
        let command = async |words: &[&str]| {
            run("env", &[&start, words, &[name, "-n", NAMESPACE, "--context", "wanted"]].concat()).await
        };
        let status: Value = serde_json::from_str(&command(&["status", "-o", "json"]).await?)?;
        let members = status["members"].as_array().context("the status has no members")?;
        ensure!(members.iter().all(|member| member["usedBytes"].is_u64()), "a member did not respond: {status}");
        command(&["top", "--seconds", "1"]).await?;
        let opened = tunnels.swap(0, Ordering::Relaxed);
        ensure!((opened > 0) == is_proxied, "the proxy had {opened} connections with NO_PROXY={no_proxy}");
    }
    Ok(std::fs::remove_file(file)?)
}

/// Starts an HTTP proxy that connects only to `server`. Returns its URL and the count of its tunnels.
async fn start_proxy(server: String) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let tunnels = Arc::new(AtomicUsize::new(0));
    let started = (format!("http://{}", listener.local_addr()?), Arc::clone(&tunnels));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tunnels.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(tunnel(BufReader::new(client), server.clone()));
        }
    });
    Ok(started)
}

async fn tunnel(mut client: BufReader<TcpStream>, server: String) -> Result<()> {
    let mut head = String::new();
    while client.read_line(&mut head).await? > "\r\n".len() {}
    ensure!(head.starts_with(&format!("CONNECT {server} ")), "the proxy got {head}");
    let mut upstream = TcpStream::connect(server).await?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    tokio::io::copy_bidirectional(&mut client, &mut upstream).await?;
    Ok(())
}
