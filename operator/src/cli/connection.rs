//! Finds the API server and the credentials for it as kubectl does: in its flags, a kubeconfig, or the pod.

mod proxy;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use kube::config::{Cluster, ExecAuthCluster, Kubeconfig};
use kube::{Client, Config};
use ringmaster_client::kubectl::Kubectl;
use ringmaster_client::members::Members;

pub(crate) const HEADING: &str = "Connection flags";

static FLAGS: OnceLock<Connection> = OnceLock::new();
static IS_IN_CLUSTER: OnceLock<bool> = OnceLock::new();

// A doc comment here would replace the description of each command that gets these flags.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = HEADING)]
pub(crate) struct Connection {
    /// The kubeconfig file. Default: those in KUBECONFIG, or ~/.kube/config.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,
    /// The kubeconfig's context to use, instead of the current one.
    #[arg(long)]
    context: Option<String>,
    /// The kubeconfig's cluster to use, instead of the context's.
    #[arg(long)]
    cluster: Option<String>,
    /// The kubeconfig's user to use, instead of the context's.
    #[arg(long)]
    user: Option<String>,
    /// The address of the API server.
    #[arg(long, short, value_name = "URL")]
    server: Option<String>,
    /// The certificates that the API server's certificate is verified with.
    #[arg(long, value_name = "FILE")]
    certificate_authority: Option<String>,
    /// The name that the API server's certificate must have, instead of its host.
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Do not verify the API server's certificate.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_skip_tls_verify: Option<bool>,
    /// A bearer token for the API server.
    #[arg(long)]
    token: Option<String>,
    /// A client certificate for the API server.
    #[arg(long, value_name = "FILE")]
    client_certificate: Option<String>,
    /// The key of that certificate.
    #[arg(long, value_name = "FILE")]
    client_key: Option<String>,
    /// The user to impersonate.
    #[arg(long = "as", value_name = "USER")]
    as_user: Option<String>,
    /// A group to impersonate. Repeat it for several.
    #[arg(long, value_name = "GROUP")]
    as_group: Vec<String>,
}

pub(super) fn client() -> anyhow::Result<Client> {
    let config = flags().config().map_err(|error| {
        // The text of kube's errors includes their causes already.
        anyhow::anyhow!("this command needs a Kubernetes cluster: check KUBECONFIG and the current context ({error})")
    })?;
    Ok(Client::try_from(with_timeouts(config))?)
}

/// Whether the [`client`] uses this pod's ServiceAccount, so that members can be reached at their pod IPs.
pub(super) fn is_in_cluster() -> bool {
    IS_IN_CLUSTER.get() == Some(&true)
}

pub(super) fn members(client: &Client) -> Members {
    if is_in_cluster() { Members::default() } else { Members::through_api_server(client.clone(), Some(kubectl())) }
}

/// A kubectl that connects as the [`client`] does.
pub(super) fn kubectl() -> Kubectl {
    Kubectl::with_flags(flags().for_kubectl())
}

fn flags() -> &'static Connection {
    FLAGS.get_or_init(Connection::default)
}

fn with_timeouts(mut config: Config) -> Config {
    // A failed reconciliation is repeated, and the client's own retries would only delay it.
    config.default_retry = false;
    // Watches end by themselves within five minutes, so a longer silence means a dead connection.
    config.read_timeout = Some(Duration::from_secs(300));
    config
}

impl Connection {
    /// Makes these the flags of this process.
    pub(crate) fn install(self) {
        FLAGS.get_or_init(|| self);
    }

    fn config(&self) -> anyhow::Result<Config> {
        let kubeconfig = self.read_kubeconfig()?;
        let names_a_server = [&kubeconfig.current_context, &self.context, &self.cluster, &self.server];
        if names_a_server.into_iter().flatten().any(|name| !name.is_empty()) {
            return self.config_from(kubeconfig);
        }
        let mut config = Config::incluster().ok().context("no context is selected, and this is not a pod")?;
        IS_IN_CLUSTER.get_or_init(|| true);
        self.override_credentials(&mut config);
        Ok(config)
    }

    /// Skips files that do not exist, unless the flag names one.
    fn read_kubeconfig(&self) -> anyhow::Result<Kubeconfig> {
        if let Some(path) = &self.kubeconfig {
            return Ok(Kubeconfig::read_from(path)?);
        }
        let mut paths: Vec<PathBuf> = match std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
            Some(list) => std::env::split_paths(&list).collect(),
            None => std::env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
        };
        paths.retain(|path| path.exists());
        Ok(paths.iter().try_fold(Kubeconfig::default(), |merged, path| merged.merge(Kubeconfig::read_from(path)?))?)
    }

    /// kube's own loader compares `NO_PROXY` with the proxy instead of the server, and fails if it has an empty entry.
    fn config_from(&self, kubeconfig: Kubeconfig) -> anyhow::Result<Config> {
        let Kubeconfig { clusters, auth_infos, contexts, current_context, .. } = kubeconfig;
        let contexts = contexts.into_iter().map(|named| (named.name, named.context));
        let context = select("context", self.context.clone().or(current_context), contexts)?;
        let clusters = clusters.into_iter().map(|named| (named.name, named.cluster));
        let mut cluster = select("cluster", self.cluster.clone().or(Some(context.cluster)), clusters)?;
        self.override_server(&mut cluster);
        // This reads the certificates from wherever the kubeconfig has them.
        let resolved = ExecAuthCluster::try_from(&cluster)?;
        let server = cluster.server.context("the cluster has no server")?;
        let mut config =
            Config::new(if server.contains("://") { server } else { format!("https://{server}") }.parse()?);
        if let Some(pem) = &resolved.certificate_authority_data {
            let certificates = ringmaster_tls::certificates(pem);
            let certificates = certificates.map_err(|why| anyhow::anyhow!("certificate-authority: {why}"))?;
            config.root_cert = Some(certificates.iter().map(|certificate| certificate.to_vec()).collect());
        }
        config.accept_invalid_certs = cluster.insecure_skip_tls_verify == Some(true);
        config.tls_server_name = cluster.tls_server_name;
        config.proxy_url = proxy::choose(&config.cluster_url, cluster.proxy_url, |name| std::env::var(name).ok())?;
        config.default_namespace = context.namespace.filter(|it| !it.is_empty()).unwrap_or(config.default_namespace);
        let users = auth_infos.into_iter().map(|named| (named.name, named.auth_info));
        config.auth_info = match select("user", self.user.clone().or(context.user), users) {
            // kubectl connects without credentials if a context names a user that is missing.
            Err(_) if self.user.is_none() => Default::default(),
            selected => selected?,
        };
        if let Some(exec) = config.auth_info.exec.as_mut().filter(|exec| exec.provide_cluster_info) {
            exec.cluster = Some(resolved);
        }
        self.override_credentials(&mut config);
        ensure!(self.as_group.is_empty() || config.auth_info.impersonate.is_some(), "--as-group needs --as");
        Ok(config)
    }

    fn override_server(&self, cluster: &mut Cluster) {
        if self.certificate_authority.is_some() || self.insecure_skip_tls_verify == Some(true) {
            cluster.certificate_authority = self.certificate_authority.clone();
            cluster.certificate_authority_data = None;
            cluster.insecure_skip_tls_verify = self.insecure_skip_tls_verify;
        }
        cluster.server = self.server.clone().or(cluster.server.take());
        cluster.tls_server_name = self.tls_server_name.clone().or(cluster.tls_server_name.take());
    }

    fn override_credentials(&self, config: &mut Config) {
        let user = &mut config.auth_info;
        if let Some(token) = &self.token {
            (user.token, user.token_file, user.exec, user.auth_provider) =
                (Some(token.as_str().into()), None, None, None);
        }
        if self.client_certificate.is_some() {
            (user.client_certificate, user.client_certificate_data) = (self.client_certificate.clone(), None);
        }
        if self.client_key.is_some() {
            (user.client_key, user.client_key_data) = (self.client_key.clone(), None);
        }
        user.impersonate = self.as_user.clone().or(user.impersonate.take());
        if !self.as_group.is_empty() {
            user.impersonate_groups = Some(self.as_group.clone());
        }
    }

    fn for_kubectl(&self) -> Vec<String> {
        let Self {
            kubeconfig,
            context,
            cluster,
            user,
            server,
            certificate_authority,
            tls_server_name,
            insecure_skip_tls_verify,
            token,
            client_certificate,
            client_key,
            as_user,
            as_group,
        } = self;
        let single = [
            ("kubeconfig", kubeconfig),
            ("context", context),
            ("cluster", cluster),
            ("user", user),
            ("server", server),
            ("certificate-authority", certificate_authority),
            ("tls-server-name", tls_server_name),
            ("insecure-skip-tls-verify", &insecure_skip_tls_verify.map(|skips| skips.to_string())),
            ("token", token),
            ("client-certificate", client_certificate),
            ("client-key", client_key),
            ("as", as_user),
        ];
        let single = single.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)));
        single.chain(as_group.iter().map(|group| format!("--as-group={group}"))).collect()
    }
}

/// The kubeconfig's entry of this name, or an empty one if there is no name.
fn select<T: Default>(
    kind: &str,
    name: Option<String>,
    mut entries: impl Iterator<Item = (String, Option<T>)>,
) -> anyhow::Result<T> {
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(T::default()) };
    let (_, entry) = entries.find(|(it, _)| *it == name).with_context(|| format!("there is no {kind} {name}"))?;
    Ok(entry.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    const KUBECONFIG: &str = "
        current-context: test
        contexts:
          - {name: test, context: {cluster: test, user: tester}}
          - {name: live, context: {cluster: live, user: admin, namespace: shop}}
        clusters:
          - {name: test, cluster: {server: 'https://127.0.0.1:1'}}
          - {name: live, cluster: {server: 'https://127.0.0.1:2', proxy-url: 'socks5://127.0.0.1:1080'}}
        users:
          - {name: admin, user: {exec: {command: login, provideClusterInfo: true}}}
    ";

    fn parse(flags: &[&str]) -> Connection {
        let matches = Connection::augment_args(Command::new("it").no_binary_name(true)).get_matches_from(flags);
        Connection::from_arg_matches(&matches).unwrap()
    }

    fn config(flags: &[&str]) -> anyhow::Result<Config> {
        parse(flags).config_from(Kubeconfig::from_yaml(KUBECONFIG).unwrap())
    }

    #[test]
    fn flags_select_and_override_the_entries_of_a_kubeconfig() {
        let place = |flags| config(flags).map(|it| (it.cluster_url.port_u16().unwrap(), it.default_namespace)).unwrap();
        assert_eq!(place(&[]), (1, "default".to_owned()));
        assert_eq!(place(&["--context", "live"]), (2, "shop".to_owned()));
        assert_eq!(place(&["--context=live", "--cluster=test"]), (1, "shop".to_owned()));
        assert_eq!(place(&["-s", "127.0.0.1:3"]), (3, "default".to_owned()));
        let live = config(&["--context=live", "--as=ann", "--as-group=a", "--as-group=b"]).unwrap();
        assert_eq!(live.proxy_url.unwrap().scheme_str(), Some("socks5"));
        assert_eq!(live.auth_info.exec.unwrap().cluster.unwrap().server.unwrap(), "https://127.0.0.1:2");
        assert_eq!(
            (live.auth_info.impersonate.unwrap(), live.auth_info.impersonate_groups.unwrap().len()),
            ("ann".into(), 2)
        );
        let with_token = config(&["--user=admin", "--token=t", "--insecure-skip-tls-verify"]).unwrap();
        assert!(with_token.auth_info.exec.is_none() && with_token.auth_info.token.is_some());
        assert!(with_token.accept_invalid_certs);
    }

    #[test]
    fn a_name_that_the_kubeconfig_lacks_is_an_error() {
        for kind in ["context", "cluster", "user"] {
            assert_eq!(config(&[&format!("--{kind}=x")]).unwrap_err().to_string(), format!("there is no {kind} x"));
        }
    }

    #[test]
    fn kubectl_gets_every_flag() {
        let command = Connection::augment_args(Command::new("it"));
        let flags: Vec<_> = command.get_arguments().map(|arg| format!("--{}=true", arg.get_long().unwrap())).collect();
        assert_eq!(parse(&flags.iter().map(String::as_str).collect::<Vec<_>>()).for_kubectl(), flags);
    }

    #[test]
    fn a_connection_times_out_when_it_is_silent_for_longer_than_any_watch() {
        let config = with_timeouts(Config::new("https://127.0.0.1".parse().unwrap()));
        // kube-runtime asks the API server to end each watch after 290 s.
        let timeout = config.read_timeout.unwrap().as_secs();
        assert!((290..600).contains(&timeout), "{timeout} s");
    }
}
