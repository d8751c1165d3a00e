//! Chooses the proxy for an API server, by the rules of Go's `net/http`, which kubectl follows.

use std::net::IpAddr;

use anyhow::Context as _;
use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;

/// The kubeconfig's proxy always applies. That of the environment does not apply to loopback or to `NO_PROXY`.
pub(super) fn choose(
    server: &Uri,
    of_kubeconfig: Option<String>,
    variable: impl Fn(&str) -> Option<String>,
) -> anyhow::Result<Option<Uri>> {
    let is_set = |value: &String| !value.is_empty();
    let read = |name: &str| variable(name).filter(is_set).or_else(|| variable(&name.to_lowercase()).filter(is_set));
    let (name, default_port) =
        if server.scheme_str() == Some("http") { ("HTTP_PROXY", 80) } else { ("HTTPS_PROXY", 443) };
    let is_exempt = || is_loopback(server) || is_listed(server, default_port, &read("NO_PROXY").unwrap_or_default());
    let Some(proxy) = of_kubeconfig.filter(is_set).or_else(|| read(name).filter(|_| !is_exempt())) else {
        return Ok(None);
    };
    // With either SOCKS scheme, the proxy resolves the server's name.
    let proxy =
        if proxy.contains("://") { proxy.replace("socks5h://", "socks5://") } else { format!("http://{proxy}") };
    // The text may contain a password.
    Ok(Some(proxy.parse().with_context(|| format!("{name} or proxy-url is not a URL"))?))
}

fn is_loopback(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn is_listed(server: &Uri, default_port: u16, no_proxy: &str) -> bool {
    // The matcher knows neither ports nor `*.`. An entry that keeps another port matches nothing.
    let port = format!(":{}", server.port_u16().unwrap_or(default_port));
    let entries = no_proxy.split(',').map(str::trim).map(|entry| entry.strip_suffix(&port).unwrap_or(entry));
    let entries: Vec<_> = entries.map(|entry| entry.trim_matches(['[', ']']).replace("*.", ".")).collect();
    entries.iter().any(|entry| entry == "*")
        || Matcher::builder().all("http://proxy").no(entries.join(",")).build_lossy().intercept(server).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_of(server: &str, variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|(it, _)| *it == name).map(|(_, value)| (*value).to_owned());
        choose(&server.parse().unwrap(), None, variable).unwrap().map(|proxy| proxy.to_string())
    }

    #[test]
    fn the_variable_depends_on_the_scheme_of_the_server() {
        let server = "https://api.corp.example:6443";
        assert_eq!(proxy_of(server, &[("https_proxy", "proxy:3128")]).unwrap(), "http://proxy:3128/");
        assert_eq!(proxy_of(server, &[("HTTPS_PROXY", "socks5h://u:p@proxy:1")]).unwrap(), "socks5://u:p@proxy:1/");
        assert_eq!(proxy_of(server, &[("HTTP_PROXY", "proxy:1"), ("HTTPS_PROXY", "")]), None);
        assert_eq!(proxy_of("http://api.corp.example", &[("HTTP_PROXY", "proxy:1")]).unwrap(), "http://proxy:1/");
    }

    #[test]
    fn no_proxy_is_compared_with_the_server() {
        let is_direct =
            |server, list| proxy_of(server, &[("HTTPS_PROXY", "proxy.corp:1"), ("NO_PROXY", list)]).is_none();
        let name = "https://api.corp.example:6443";
        for list in ["*", "corp.example", ".corp.example", "*.corp.example", ",a, API.corp.example:6443,"] {
            assert!(is_direct(name, list), "{list}");
        }
        for list in ["", ",", "proxy.corp", "orp.example", "api.corp.example:443"] {
            assert!(!is_direct(name, list), "{list}");
        }
        assert!(["*", "10.0.0.0/8", "10.1.2.3:443"].into_iter().all(|list| is_direct("https://10.1.2.3", list)));
        assert!(is_direct("https://[fd00::1]:6443", "[fd00::1]:6443") && !is_direct("https://10.1.2.3", "10.1.2.4"));
        assert!(["https://localhost:1", "https://127.0.0.1", "https://[::1]"].into_iter().all(|it| is_direct(it, "")));
    }
}
