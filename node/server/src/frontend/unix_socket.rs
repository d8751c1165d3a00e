//! Listens on a Unix socket. Its connections are then served like those of the client port.

use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixListener as SharedListener;

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpStream, UnixListener};

use super::listener::BACKLOG;
use crate::state::options::UnixSocket;

/// Stands for both ends of a connection, which have no address.
pub(super) const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));

/// Opens one listening socket for all threads. It replaces the socket that an earlier process has left.
pub(super) fn listen(UnixSocket { path, mode }: &UnixSocket) -> io::Result<SharedListener> {
    if path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // Nobody can connect before `listen`.
    mode.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode)))?;
    socket.listen(BACKLOG.cast_signed())?;
    Ok(OwnedFd::from(socket).into())
}

/// A `TcpStream` reads and writes any stream socket. Only its addresses and TCP's options fail.
pub(super) async fn accept(listener: &UnixListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, _) = listener.accept().await?;
    Ok((TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())?, ADDRESS))
}
