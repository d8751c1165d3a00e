//! Lists the items of all shards, for `stats cachedump`, `lru_crawler metadump` and `lru_crawler mgdump`.
//!
//! A listing is a SCAN with one `MC.GET` for each key, so it has the guarantees, routes and permissions of those
//! commands. It holds one page of keys, and continues only once the client's socket has taken the earlier lines.

use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ringmaster_engine::memcached::{KEY_BYTES_MAX, LISTING_LINE, Listing, ListingFormat};
use ringmaster_runtime::env::wall_now_ms;

use super::Connection;
use super::replies::write_refusal;
use crate::frontend::adapter::{Disconnect, ScanPage};

/// How many keys one SCAN visits.
const PAGE_KEYS: &[u8] = b"256";
/// The bytes that `metadump` encodes: all but the unreserved characters of a URI.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

impl Connection {
    /// Writes a listing. If a request fails, its error replaces the last line, so that the client knows that keys are
    /// missing.
    pub(super) async fn list(&mut self, mut listing: Listing) -> Result<(), Disconnect> {
        let mut cursor = Some(b"0".to_vec());
        while let Some(from) = cursor.filter(|_| listing.items_max > 0) {
            self.adapter.clear();
            let step = self.adapter.add(&[b"SCAN", &from, b"COUNT", PAGE_KEYS, b"TYPE", b"string"]).start;
            self.adapter.complete().await?;
            let ScanPage { cursor: next, keys } = match self.adapter.scan_page(step) {
                Ok(page) => page,
                Err(refusal) => {
                    write_refusal(refusal, &mut self.output);
                    return Ok(());
                }
            };
            if !self.list_keys(&mut listing, &keys).await? {
                return Ok(());
            }
            cursor = Some(next).filter(|next| next != b"0");
            self.write().await?;
            // Yield to other connections.
            tokio::task::yield_now().await;
        }
        self.output.extend_from_slice(if listing.format == ListingFormat::Mgdump { b"EN\r\n" } else { b"END\r\n" });
        Ok(())
    }

    /// Adds the lines of the keys that the client may read to the output, and deducts them from the listing's limit.
    /// Returns false if it ends with an error reply.
    async fn list_keys(&mut self, listing: &mut Listing, keys: &[Vec<u8>]) -> Result<bool, Disconnect> {
        let Self { adapter, output, .. } = self;
        let format = listing.format;
        let mut keys = keys.iter().filter(|key| can_show(format, key)).peekable();
        while keys.peek().is_some() && listing.items_max > 0 {
            adapter.clear();
            let mut steps = Vec::new();
            while let Some(key) = keys.next_if(|_| !adapter.is_full() && steps.len() < listing.items_max) {
                let request = [b"MC.GET", key.as_slice(), LISTING_LINE];
                if adapter.session.permits(&adapter.thread.shared.acl, &request) {
                    steps.push((key, adapter.add(&request).start));
                }
            }
            adapter.complete().await?;
            let now_s = wall_now_ms() / 1_000;
            for (key, step) in steps {
                match adapter.reply(step) {
                    Ok([Some(metadata), ..]) => {
                        write_item(format, key, &String::from_utf8_lossy(metadata), now_s, output);
                        listing.items_max -= 1;
                    }
                    // The key was deleted after the scan had found it.
                    Ok([None, ..]) => {}
                    Err(refusal) => {
                        write_refusal(refusal, output);
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }
}

/// Whether memcached could have this key, and would list it. `cachedump` has no encoding for keys.
fn can_show(format: ListingFormat, key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len()) && (format != ListingFormat::Cachedump || is_plain(key))
}

/// Whether a key can be a word of a line.
fn is_plain(key: &[u8]) -> bool {
    key.iter().all(|byte| *byte > b' ')
}

/// Writes an item's line. `metadata` has the fields of `me`, whose times are relative. Listings have Unix times.
fn write_item(format: ListingFormat, key: &[u8], metadata: &str, now_s: u64, output: &mut Vec<u8>) {
    let field = |name: &str| metadata.split(' ').find_map(|word| word.strip_prefix(name)?.parse::<u64>().ok());
    let expires_s = || field("exp=").map(|left_s| now_s.saturating_add(left_s));
    // Writing to a vector does not fail.
    let _ = match format {
        ListingFormat::Cachedump => {
            output.extend_from_slice(b"ITEM ");
            output.extend_from_slice(key);
            let len = field("len=").or_else(|| field("size=")).unwrap_or(0);
            write!(output, " [{len} b; {} s]\r\n", expires_s().unwrap_or(0))
        }
        ListingFormat::Metadump => {
            let key = percent_encode(key, ENCODED);
            let expires_s = expires_s().map_or(-1, i128::from);
            let [idle_s, cas, size] = ["la=", "cas=", "size="].map(|name| field(name).unwrap_or(0));
            let used_s = now_s.saturating_sub(idle_s);
            // memcached ends these lines without a carriage return.
            writeln!(output, "key={key} exp={expires_s} la={used_s} cas={cas} fetch=yes cls=1 size={size}")
        }
        ListingFormat::Mgdump if is_plain(key) => output.write_all(&[b"mg ", key, b"\r\n"].concat()),
        ListingFormat::Mgdump => write!(output, "mg {} b\r\n", BASE64_STANDARD.encode(key)),
    };
}
