//! The playground's simulated cluster: its nodes and their processes. Observes them, and executes plan steps on them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rand::Rng;
use ringmaster_client::members::{Endpoint, Members, proposal_endpoint};
use ringmaster_client::recovery::{self, Consent, Site, Survey};
use ringmaster_controller::certificate::{self, CERTIFICATE, KEY};
use ringmaster_controller::reconcile::bridge_report;
use ringmaster_node::{Certificate, CertificateFiles};
use ringmaster_plan::crd::{CacheCluster, CacheClusterStatus, ClientAddresses, StorageType, Tls, TlsMode, Window};
use ringmaster_plan::observed::{
    BootstrapRecord, Defaults, Environment, Identity, Node, PasswordDigests, PasswordProblem, summarize_nodes,
};
use ringmaster_plan::{Observed, Spec, Step, Timestamp, names};
use ringmaster_ring::{BridgeReport, MemberId, MemberStatus, Ring};

use super::backups::MemberAccess;
use super::kubelet::{Kubelet, SENTINEL_NAME};
use super::ports::Ports;
use crate::local_proxy::LocalProxy;
use crate::loopback::HOST;
use crate::manifest::Documents;
use crate::migration::Edit;
use crate::traffic::Traffic;
use crate::validation::validate_acl_and_config;
use crate::view::{NodeView, Note, Picture, RaftRole};

/// A placeholder image name for the program that runs the playground.
pub(super) const IMAGE: &str = "this-program";
/// The host name that members advertise to TLS clients. See a member's `--tls-host`.
const NAME_OVER_TLS: &str = "localhost";
/// The folder with the files of the source's Secret, inside the playground's folder.
pub(super) const SOURCE_SECRET: &str = "source";
const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

pub(super) struct World {
    cluster: CacheCluster,
    identity: Option<Identity>,
    bootstrap: Option<BootstrapRecord>,
    /// The bootstrap records of generations that are not formed yet.
    next_bootstraps: Vec<BootstrapRecord>,
    token: String,
    nodes: BTreeMap<String, Node>,
    kubelet: Kubelet,
    client_proxy: LocalProxy,
    /// The local proxy to the members' proxy port, for clients without cluster support.
    all_shards: LocalProxy,
    /// The local proxies for memcached and HTTP clients.
    memcached: LocalProxy,
    http_api: LocalProxy,
    /// The local proxy for Sentinel clients. Only with `spec.sentinel`.
    sentinel: Option<LocalProxy>,
    members: Members,
    passwords_of_users: BTreeMap<String, Result<PasswordDigests, PasswordProblem>>,
    /// The members' statuses and the ring, as last observed.
    statuses: BTreeMap<MemberId, MemberStatus>,
    ring: Option<Ring>,
    folder: PathBuf,
    /// The live page's port.
    pub(super) page_port: Option<u16>,
}

impl World {
    pub(super) fn new(manifest: Documents, tls: &[PathBuf], port: u16, has_sidecar: bool) -> anyhow::Result<Self> {
        // Cluster clients are shown the members, and connect to them directly.
        let client_proxy = LocalProxy::open(port, has_sidecar && !manifest.cluster.spec.cluster_mode)?;
        // One below the client port, like 6378 on Kubernetes.
        let all_shards = LocalProxy::open(port.saturating_sub(1), has_sidecar)?;
        // Not 11211 and 8080, where developers often run their own servers.
        let memcached = LocalProxy::open(port.saturating_sub(2), has_sidecar)?;
        let http_api = LocalProxy::open(port.saturating_sub(3), false)?;
        let sentinel = manifest.cluster.spec.sentinel.as_ref();
        let sentinel = sentinel.map(|_| LocalProxy::open(port.saturating_sub(4), false)).transpose()?;
        let folder = std::env::temp_dir().join(format!("ringmaster-playground-{}", std::process::id()));
        private_folder(&folder)?;
        let token = hex::encode(rand::thread_rng().r#gen::<[u8; 32]>());
        let token_file = folder.join("token");
        std::fs::write(&token_file, &token).with_context(|| token_file.display().to_string())?;
        let password = manifest.password();
        let passwords_of_users = manifest.passwords_of_users();
        let certificate_files = certificate_files(&manifest, tls, &folder);
        let certificate_files = certificate_files.inspect_err(|_| drop(std::fs::remove_dir_all(&folder)))?;
        let mut cluster = manifest.cluster;
        // There are no Services here, and members keep their addresses.
        cluster.spec.addresses = Some(ClientAddresses::Pods);
        if certificate_files.is_some() {
            cluster.spec.tls.get_or_insert(Tls {
                secret_name: "files".to_owned(),
                mode: TlsMode::Optional,
                ..Tls::default()
            });
        } else if let Some(wanted) = cluster.spec.tls.take() {
            eprintln!(
                "The Secret {} is not in the file, so the playground runs without TLS. Use --tls to give a certificate and its key.",
                wanted.secret_name
            );
        }
        let password_file = password.as_ref().map(|_| folder.join("password"));
        if let Some((password, file)) = password.as_ref().zip(password_file.as_ref()) {
            std::fs::write(file, password).with_context(|| file.display().to_string())?;
        }
        let nodes = NODES.iter().map(|(name, zone)| {
            let labels = BTreeMap::from([(cluster.spec.placement.spread.clone(), (*zone).to_owned())]);
            ((*name).to_owned(), Node { labels, ready: true, ..Node::default() })
        });
        let mut kubelet = Kubelet::new(folder.clone(), token_file, password_file, certificate_files, port);
        if let Ok(spec) = Spec::of(&cluster, IMAGE) {
            kubelet.find_retained_volumes(&spec)?;
        }
        Ok(Self {
            identity: None,
            bootstrap: None,
            next_bootstraps: Vec::new(),
            token,
            nodes: nodes.collect(),
            kubelet,
            client_proxy,
            all_shards,
            memcached,
            http_api,
            sentinel,
            members: Members::default(),
            passwords_of_users,
            statuses: BTreeMap::new(),
            ring: None,
            folder,
            page_port: None,
            cluster,
        })
    }

    /// Observes the members first and then the processes, in the same order as on Kubernetes.
    pub(super) async fn observe(&mut self) -> Observed {
        let endpoints = self.kubelet.endpoints();
        self.statuses = self.members.statuses(&endpoints).await;
        self.ring = self.members.newest_ring(&endpoints, &self.statuses, Some(&self.token)).await;
        let ports = self.preferred_ports();
        self.client_proxy.route_to(ports.map(|ports| ports.client));
        self.all_shards.route_to(ports.map(|ports| ports.proxy));
        self.memcached.route_to(ports.map(|ports| ports.memcached));
        self.http_api.route_to(ports.map(|ports| ports.http_api));
        if let Some(sentinel) = &self.sentinel {
            sentinel.route_to(ports.and_then(|ports| ports.sentinel));
        }
        self.kubelet.reconcile(&self.nodes).await;
        self.kubelet.update_readiness(&self.statuses, self.ring.as_ref());
        Observed {
            cluster: self.cluster.clone(),
            defaults: Defaults { image: IMAGE.to_owned() },
            identity: self.identity.clone(),
            bootstrap: self.bootstrap,
            workloads: self.kubelet.workloads(),
            volumes: self.kubelet.volumes(),
            nodes: summarize_nodes(self.nodes.clone()),
            statuses: self.statuses.clone(),
            ring: self.ring.clone(),
            addresses: BTreeMap::new(),
            environment: Environment {
                is_one_machine: true,
                certificate: self
                    .kubelet
                    .certificate_files()
                    .and_then(|files| certificate::check_files(files, NAME_OVER_TLS, Timestamp::now())),
                user_passwords: Some(self.passwords_of_users.clone()),
                ..Environment::default()
            },
        }
    }

    /// Executes a step of a plan that was computed for `spec`.
    pub(super) async fn execute(&mut self, step: &Step, spec: &Spec) -> anyhow::Result<()> {
        match step {
            Step::CreateIdentity(identity) => {
                if self.identity.as_ref().is_none_or(|present| present.generation < identity.generation) {
                    self.identity = Some(identity.clone());
                    self.bootstrap = None;
                }
            }
            Step::RecordBootstrap(record) => {
                self.bootstrap.get_or_insert(*record);
            }
            Step::CreateMember(new) => self.kubelet.create(spec, new, self.migration_variables(), Timestamp::now()),
            Step::ResizePod { .. }
            | Step::RecordSize { .. }
            | Step::ResetReplicas { .. }
            | Step::SetReady { .. }
            | Step::CheckRoom { .. }
            | Step::CancelRoomCheck { .. } => {
                anyhow::bail!("the playground has no pods")
            }
            Step::KillPod { member, .. } => self.kubelet.kill(*member),
            Step::DeleteMember { member, uid } => self.kubelet.delete(*member, uid),
            Step::Volume(step) => self.kubelet.change_volume(step),
            Step::Form { founder, formation } => {
                let endpoints = self.kubelet.endpoints();
                let endpoint = endpoints.get(founder).context("the bootstrap member has no address")?;
                self.members.form(endpoint, &self.token, formation).await?;
            }
            Step::Propose(command) => {
                let endpoint = self.leader().context("no member has the ring")?;
                self.members.propose(&endpoint, &self.token, command).await?;
            }
        }
        Ok(())
    }

    /// Recovers from the surviving copies. Returns a message for the user.
    pub(super) async fn recover(&mut self, consent: Consent) -> Result<String, String> {
        let members = self.members.clone();
        let mut output = String::new();
        let done = recovery::run(self, &members, consent, |text| output.push_str(text)).await;
        done.map(|()| output.clone()).map_err(|error| format!("{output}{error:#}"))
    }

    /// Kills all members at once. Returns a message for the user.
    pub(super) async fn cut_power(&mut self) -> String {
        let killed = self.kubelet.cut_power().await;
        let then = match self.cluster.spec.storage_type() {
            StorageType::Memory => "without their data (spec.storage would keep it)",
            StorageType::Ephemeral | StorageType::Volume => "from their data directories",
        };
        format!("Killed {} at once. Members restart {then}.\n", ringmaster_plan::counted(killed, "member"))
    }

    pub(super) fn cordon(&mut self, name: &str, cordoned: bool) -> Result<(), String> {
        let known: Vec<String> = self.nodes.keys().cloned().collect();
        let node =
            self.nodes.get_mut(name).ok_or(format!("there is no node {name}; the nodes are {}", known.join(", ")))?;
        node.unschedulable = cordoned;
        Ok(())
    }

    /// Changes the number of shards in the spec, as a user would. An invalid number changes nothing.
    pub(super) fn scale(&mut self, shards: i32) -> Result<(), String> {
        let mut cluster = self.cluster.clone();
        cluster.spec.shards = shards;
        cluster.metadata.generation = cluster.metadata.generation.map(|generation| generation + 1);
        check(&cluster)?;
        self.cluster = cluster;
        Ok(())
    }

    pub(super) fn set_compression(&mut self, compression: ringmaster_plan::crd::Compression) {
        self.cluster.spec.memory.compression = compression;
        *self.cluster.metadata.generation.get_or_insert_default() += 1;
    }

    pub(super) fn set_time_zone(&mut self, name: &str) {
        let window = Window { days: Vec::new(), from: "00:00".to_owned(), hours: 24, time_zone: name.to_owned() };
        self.cluster.spec.maintenance.window = Some(window);
        *self.cluster.metadata.generation.get_or_insert_default() += 1;
    }

    pub(super) fn cluster(&self) -> &CacheCluster {
        &self.cluster
    }

    pub(super) fn edit(&mut self, edit: Edit) {
        edit.apply(&mut self.cluster);
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) async fn bridge_report(&self, observed: &Observed) -> Option<BridgeReport> {
        bridge_report(&self.members, &self.kubelet.endpoints(), &self.token, observed).await
    }

    /// The environment variables that `spec.follow` and `spec.sentinel` add to a member.
    fn migration_variables(&self) -> Vec<(&'static str, String)> {
        let spec = &self.cluster.spec;
        let secret = spec.follow.as_ref().map(|_| self.folder.join(SOURCE_SECRET).display().to_string());
        let mut variables = Vec::from_iter(secret.map(|folder| ("RINGMASTER_SOURCE_SECRET_DIR", folder)));
        if let Some(sentinel) = &spec.sentinel {
            let host = if spec.tls.is_some() { NAME_OVER_TLS } else { HOST };
            let port = if spec.cluster_mode { self.all_shards.local_port() } else { self.client_proxy.local_port() };
            variables.push((SENTINEL_NAME, sentinel.name.clone()));
            variables.push(("RINGMASTER_SENTINEL_ANNOUNCE", format!("{host}:{port}")));
        }
        variables
    }

    /// How a backup or a restore reaches the members. `None` until there is a ring.
    pub(super) fn member_access(&self) -> Option<MemberAccess> {
        Some(MemberAccess {
            name: self.cluster.metadata.name.clone()?,
            cluster: self.ring.as_ref()?.cluster,
            token: self.token.clone(),
            members: self.kubelet.endpoints().values().map(|endpoint| endpoint.address().to_owned()).collect(),
            has_tls: self.kubelet.certificate_files().is_some(),
        })
    }

    pub(super) fn requires_password(&self) -> bool {
        self.cluster.spec.auth.password_secret.is_some()
    }

    /// The TLS options that redis-cli needs to connect.
    pub(super) fn tls_options(&self) -> &'static str {
        match &self.cluster.spec.tls {
            Some(tls) if tls.requires_client_certificates() => " --tls --insecure --cert CERTIFICATE --key KEY",
            Some(tls) if tls.mode == TlsMode::Required => " --tls --insecure",
            _ => "",
        }
    }

    pub(super) fn is_cordoned(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.unschedulable)
    }

    pub(super) fn set_status(&mut self, status: CacheClusterStatus) {
        self.cluster.status = Some(status);
    }

    pub(super) fn status(&self) -> CacheClusterStatus {
        self.cluster.status.clone().unwrap_or_default()
    }

    pub(super) fn traffic(&self) -> Traffic {
        Traffic::of(&self.statuses)
    }

    pub(super) fn statuses(&self) -> &BTreeMap<MemberId, MemberStatus> {
        &self.statuses
    }

    pub(super) fn member_status(&self, name: &str) -> Option<&MemberStatus> {
        self.statuses.get(&self.member_named(name)?)
    }

    pub(super) fn member_named(&self, name: &str) -> Option<MemberId> {
        let id = MemberId(name.rsplit('-').next()?.parse().ok()?);
        (names::member(self.cluster.metadata.name.as_deref()?, id) == name).then_some(id)
    }

    /// A member's Raft role, for the table.
    pub(super) fn raft_role(&self, name: &str) -> &'static str {
        let Some(ring) = &self.ring else { return "" };
        let Some(status) = self.member_status(name) else {
            let voter = self.process(name).and(self.member_named(name)).and_then(|id| ring.members.get(&id)?.voter());
            return if voter.is_some_and(|voter| ring.voters.contains(&voter)) { "votes" } else { "" };
        };
        match RaftRole::of(status.member, status.presence.voter, ring, &self.statuses) {
            RaftRole::Leads => "leads",
            RaftRole::Votes => "votes",
            RaftRole::None => "",
        }
    }

    /// Whether too few voters respond for the ring to change.
    pub(super) fn lacks_quorum(&self) -> bool {
        self.ring.as_ref().is_some_and(|ring| {
            let responding = self.statuses.values().filter(|status| ring.voters.contains(&status.presence.voter));
            responding.count() * 2 <= ring.voters.len()
        })
    }

    /// A member's process ID and ports.
    pub(super) fn process(&self, name: &str) -> Option<(u32, Ports)> {
        self.kubelet.process(self.member_named(name)?)
    }

    /// The data for the live page.
    pub(super) fn picture(&self, notes: impl Iterator<Item = Note>) -> Picture {
        let spread = &self.cluster.spec.placement.spread;
        let nodes = self.nodes.iter().map(|(name, node)| NodeView {
            name: name.clone(),
            zone: node.labels.get(spread).cloned().unwrap_or_default(),
            cordoned: node.unschedulable,
        });
        let picture = Picture {
            name: self.cluster.metadata.name.clone().unwrap_or_default(),
            address: self.client_port().map(|port| format!("{HOST}:{port}")).unwrap_or_default(),
            nodes: nodes.collect(),
            status: self.status(),
            notes: notes.collect(),
            ..Picture::default()
        };
        picture.with_members(self.ring.as_ref(), &self.statuses)
    }

    /// The port that clients connect to.
    pub(super) fn client_port(&self) -> Option<u16> {
        self.client_proxy.port()
    }

    /// The port for clients without cluster support.
    pub(super) fn proxy_port(&self) -> Option<u16> {
        self.all_shards.port()
    }

    /// The ports for memcached and HTTP clients.
    pub(super) fn protocol_ports(&self) -> Option<(u16, u16)> {
        self.memcached.port().zip(self.http_api.port())
    }

    /// The port for Sentinel clients.
    pub(super) fn sentinel(&self) -> Option<u16> {
        self.sentinel.as_ref()?.port()
    }

    /// The memcached port of one member. An open bucket listens on this port plus its database number.
    pub(super) fn memcached_port_of_member(&self) -> Option<u16> {
        self.preferred_ports().map(|ports| ports.memcached)
    }

    /// The ports of a ready member. A member that is leaving is chosen only if there is no other.
    fn preferred_ports(&self) -> Option<Ports> {
        let ring = self.ring.as_ref()?;
        let ready = ring.members.iter().filter(|(id, member)| {
            let is_ready = |boot| ring.is_ready(ringmaster_ring::Holder { member: **id, boot });
            member.shard.is_some() && member.boot().is_some_and(is_ready)
        });
        // Without a quorum, the ring keeps listing members that do not respond.
        let (id, _) = ready.min_by_key(|(id, member)| {
            (!self.statuses.contains_key(id), member.leaving || ring.spare_of(**id).is_some())
        })?;
        self.kubelet.ports(*id)
    }

    /// Kills all processes, and removes the playground's folder.
    pub(super) async fn shut_down(mut self) {
        self.kubelet.shut_down().await;
        if let Err(error) = std::fs::remove_dir_all(&self.folder) {
            eprintln!("{}: {error}", self.folder.display());
        }
    }

    fn leader(&self) -> Option<Endpoint> {
        proposal_endpoint(&self.statuses, &self.kubelet.endpoints()).cloned()
    }
}

impl Site for World {
    async fn survey(&mut self) -> anyhow::Result<Survey> {
        let observed = self.observe().await;
        let endpoints = self.kubelet.endpoints();
        let bootstraps = self.next_bootstraps.clone();
        Ok(Survey { observed, endpoints, token: self.token.clone(), bootstraps })
    }

    async fn record_bootstrap(&mut self, record: BootstrapRecord) -> anyhow::Result<()> {
        if self.next_bootstraps.iter().all(|present| present.generation != record.generation) {
            self.next_bootstraps.push(record);
        }
        Ok(())
    }

    async fn write_identity(&mut self, identity: Identity, _token: &str) -> anyhow::Result<()> {
        self.bootstrap = self.next_bootstraps.iter().find(|record| record.generation == identity.generation).copied();
        self.next_bootstraps.clear();
        self.identity = Some(identity);
        Ok(())
    }
}

/// Validates a spec. The error lists its problems.
pub(super) fn check(cluster: &CacheCluster) -> Result<(), String> {
    let mut problems = Spec::of(cluster, IMAGE).err().unwrap_or_default();
    problems.extend(validate_acl_and_config(cluster));
    let list: Vec<String> = problems.iter().map(ToString::to_string).collect();
    if list.is_empty() { Ok(()) } else { Err(list.join("; ")) }
}

/// The members' certificate files, if they use TLS: those given with `--tls`, or else files written from the manifest's
/// Secret.
fn certificate_files(
    manifest: &Documents,
    named: &[PathBuf],
    folder: &Path,
) -> anyhow::Result<Option<CertificateFiles>> {
    let files = match (named, manifest.certificate()) {
        ([certificate, key], _) => CertificateFiles { certificate: certificate.clone(), key: key.clone() },
        (_, Some([certificate, key])) => {
            let files = CertificateFiles { certificate: folder.join(CERTIFICATE), key: folder.join(KEY) };
            std::fs::write(&files.certificate, certificate)?;
            std::fs::write(&files.key, key)?;
            files
        }
        _ => return Ok(None),
    };
    let (certificate, key) = files.read()?;
    Certificate::parse(&certificate, &key)?;
    if let Some(name) = manifest.cluster.spec.tls.as_ref().and_then(Tls::client_ca_secret) {
        let bundle = manifest.secret_value(name, certificate::CA);
        let bundle = bundle.with_context(|| {
            format!(
                "the Secret {name} in tls.clientCertificates.caSecretName is not in the file, or lacks the key ca.crt"
            )
        })?;
        ringmaster_tls::Authorities::parse(&bundle)?;
        std::fs::write(folder.join(super::kubelet::CLIENT_CA), bundle)?;
    }
    Ok(Some(files))
}

/// Creates a folder that only this user can access, because it holds the ring's token.
fn private_folder(folder: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let created = std::fs::DirBuilder::new().mode(0o700).recursive(false).create(folder);
    created.with_context(|| folder.display().to_string())
}
