//! The query parameters of an HTTP request.

use std::time::Duration;

use super::failure::Failure;

#[derive(Debug, Default)]
pub(super) struct Query {
    pub(super) ttl: Option<Duration>,
    pub(super) tags: Vec<String>,
    pub(super) fill: Option<Duration>,
    pub(super) below: Option<Duration>,
    pub(super) wait: Option<Duration>,
    pub(super) base64: bool,
}

impl Query {
    /// Rejects parameters that are not in `allowed`: a misspelt `ttl` would otherwise store an item forever.
    pub(super) fn parse(query: Option<&str>, allowed: &[&str]) -> Result<Self, Failure> {
        let mut parsed = Self::default();
        for (name, value) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
            let duration = || seconds(&name, value.parse().unwrap_or(f64::NAN)).map(Some);
            match allowed.contains(&&*name).then_some(&*name) {
                Some("ttl") => parsed.ttl = duration()?,
                Some("fill") => parsed.fill = duration()?,
                Some("below") => parsed.below = duration()?,
                Some("wait") => parsed.wait = duration()?,
                Some("tag") => parsed.tags.push(value.into_owned()),
                Some("base64") => parsed.base64 = !matches!(&*value, "false" | "0"),
                _ if allowed.is_empty() => return Err(Failure::bad("this request takes no parameters")),
                _ => {
                    return Err(Failure::bad(format!(
                        "{name:?} is no parameter here: there are {}",
                        allowed.join(", ")
                    )));
                }
            }
        }
        Ok(parsed)
    }
}

pub(super) fn seconds(name: &str, seconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(seconds).map_err(|_| Failure::bad(format!("{name} takes seconds, 0 or more")))
}
