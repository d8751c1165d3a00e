//! Listens on a Unix socket, for a sidecar or a standalone server. Its connections are then served like those of a port.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixListener as SharedListener;
use std::path::Path;

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpStream, UnixListener};

use crate::BACKLOG;

/// Opens a listening socket with these permissions. It replaces the socket that an earlier process has left.
///
/// # Errors
/// The path is too long, is taken by another kind of file, or cannot be written.
pub fn listen(path: &Path, mode: Option<u32>) -> io::Result<SharedListener> {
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
///
/// # Errors
/// File descriptors have run out.
pub async fn accept(listener: &UnixListener) -> io::Result<TcpStream> {
    let (stream, _) = listener.accept().await?;
    TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
}
