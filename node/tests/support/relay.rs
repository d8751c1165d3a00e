//! A TCP relay between real processes, which records every byte that it forwards.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;

/// Members advertise this address, and listen on 127.0.0.1.
pub const HOST: &str = "127.0.0.2";

/// The bytes sent in one direction of one connection.
type Capture = Arc<Mutex<Vec<u8>>>;

#[derive(Clone, Default)]
pub struct Relay(Arc<Mutex<Vec<Capture>>>);

impl Relay {
    /// Forwards a port of [`HOST`] to the same port of 127.0.0.1, until the test process exits.
    pub fn forward_port(&self, port: u16) {
        let relay = self.clone();
        let listener = TcpListener::bind((HOST, port)).unwrap();
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                relay.copy_and_record(near.try_clone().unwrap(), far.try_clone().unwrap());
                relay.copy_and_record(far, near);
            }
        });
    }

    fn copy_and_record(&self, mut from: TcpStream, mut to: TcpStream) {
        let capture = Capture::default();
        self.0.lock().push(Arc::clone(&capture));
        to.set_nodelay(true).unwrap();
        thread::spawn(move || {
            let mut piece = vec![0; 64 << 10];
            while let Ok(count @ 1..) = from.read(&mut piece) {
                capture.lock().extend_from_slice(&piece[..count]);
                if to.write_all(&piece[..count]).is_err() {
                    break;
                }
            }
            drop(to.shutdown(Shutdown::Both));
        });
    }

    /// Returns the bytes that were forwarded since the last call.
    pub fn take(&self) -> String {
        let all: Vec<_> = self.0.lock().iter().map(|capture| std::mem::take(&mut *capture.lock())).collect();
        String::from_utf8_lossy(&all.concat()).into_owned()
    }
}
