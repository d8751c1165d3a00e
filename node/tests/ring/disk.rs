//! A real disk that a test can switch to reporting that it is full.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use ringmaster_node::env::{Disk, RealDisk};

#[derive(Debug)]
pub struct TestDisk {
    real: RealDisk,
    pub is_full: Arc<AtomicBool>,
}

impl TestDisk {
    pub fn open(directory: &Path) -> Self {
        Self { real: RealDisk::open(directory).unwrap(), is_full: Arc::default() }
    }

    fn check_space(&self) -> io::Result<()> {
        if self.is_full.load(Ordering::SeqCst) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl Disk for TestDisk {
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>> {
        self.real.read(name)
    }

    fn replace<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.check_space()?;
            self.real.replace(name, bytes).await
        })
    }

    fn append<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.check_space()?;
            self.real.append(name, bytes).await
        })
    }

    fn wait_for_space(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(Duration::from_millis(10)))
    }
}
