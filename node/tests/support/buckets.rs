//! Test buckets, as the operator would add them to the ring.

use ringmaster_ring::{Bucket, BucketPassword, BucketPlacement};

pub const PASSWORD: &str = "open-sesame";

/// A bucket whose limits are too high to matter.
pub fn bucket(db: u8) -> Bucket {
    Bucket {
        uid: format!("uid-{db}"),
        db,
        password: BucketPassword("d7ecdf25eaf3deba0f2628771dbdd22d4138ab6cf38f91ed02a2ca0dec7c8ab7".to_owned()),
        former: None,
        memory_bytes: 64 << 20,
        requests_per_s: None,
        ttl_default_ms: None,
        ttl_max_ms: None,
        is_open: false,
        placement: BucketPlacement::Spread,
        rejects_when_full: false,
        compresses: false,
    }
}
