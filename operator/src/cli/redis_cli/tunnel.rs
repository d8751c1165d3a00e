//! Connects a local client to a member that requires client certificates, using the ring's key instead of a
//! certificate.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::Context as _;
use ringmaster_tls::{Secrets, connect_over_tls};
use tempfile::TempDir;
use tokio::net::{TcpStream, UnixListener, UnixStream};

/// Listens on a Unix socket in a private directory, because every user of this machine could connect to a TCP port.
pub(super) struct Tunnel(TempDir);

impl Tunnel {
    /// `port` is the local end of a port forwarding to the member's client port.
    pub(super) fn open(port: u16, token: &str) -> anyhow::Result<Self> {
        let secrets = Secrets::parse(token).context("the ring's token is empty")?;
        let tunnel = Self(tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?);
        let listener = UnixListener::bind(tunnel.socket()).with_context(|| tunnel.socket().display().to_string())?;
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, port, secrets.clone()));
            }
        });
        Ok(tunnel)
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.0.path().join("socket")
    }
}

async fn relay(mut client: UnixStream, port: u16, secrets: Secrets) {
    match async { connect_over_tls(TcpStream::connect(("127.0.0.1", port)).await?, &secrets).await }.await {
        // The client itself reports a broken connection.
        Ok(mut member) => drop(tokio::io::copy_bidirectional(&mut client, &mut member).await),
        Err(error) => eprintln!("cannot connect to the member: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_tls::{MemberKeys, Side};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_member_that_asks_for_the_key_gets_the_request() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tunnel = Tunnel::open(listener.local_addr().unwrap().port(), "token").unwrap();
        let mut client = UnixStream::connect(tunnel.socket()).await.unwrap();
        client.write_u8(7).await.unwrap();
        let keys = MemberKeys::mutual(&Secrets::parse("token").unwrap()).unwrap();
        let mut member = keys.handshake(listener.accept().await.unwrap().0, Side::Callee).await.unwrap();
        assert_eq!(member.read_u8().await.unwrap(), 7);
    }
}
