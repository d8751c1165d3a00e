//! Simulates the Kubernetes scheduler, StatefulSet controller and kubelet for local processes: it schedules members,
//! starts them, restarts them when they exit, and terminates them when they are deleted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use ringmaster_client::members::Endpoint;
use ringmaster_node::CertificateFiles;
use ringmaster_plan::observed::{Node, Pod, PodProblem, StatefulSet, VolumeClaim, Workload};
use ringmaster_plan::persistence::VolumePart;
use ringmaster_plan::{NewMember, Spec, Timestamp, VolumeStep, build};
use ringmaster_ring::{Generation, Holder, MemberId, MemberStatus, Ring, ShardId};
use tokio::process::{Child, Command};

use super::ports::{Ports, Reservation};
use crate::loopback::HOST;

/// The delay before an exited process is restarted.
const RESTART_AFTER: Duration = Duration::from_secs(1);

/// For tests: a pod that becomes ready counts as having been ready for this many seconds. The planner's waits for
/// clients and DNS to learn of a new member count from that time, so this shortens all of them.
const READY_AGO_VARIABLE: &str = "RINGMASTER_PLAYGROUND_READY_AGO_S";

/// For tests of `spec.adoptVolumesOf`: a folder of retained volumes, each named `MEMBER-SHARD` or `MEMBER-witness`. The
/// playground moves them into its own folder.
const VOLUMES_VARIABLE: &str = "RINGMASTER_PLAYGROUND_VOLUMES";

pub(super) const CLIENT_CA: &str = "client-ca.crt";
pub(super) const SENTINEL_NAME: &str = "RINGMASTER_SENTINEL_NAME";

pub(super) struct Kubelet {
    folder: PathBuf,
    token_file: PathBuf,
    password_file: Option<PathBuf>,
    certificate_files: Option<CertificateFiles>,
    /// Where the search for free ports begins.
    port: u16,
    members: BTreeMap<MemberId, Member>,
    /// The volumes of a deleted cluster that no member uses yet.
    retained: BTreeMap<MemberId, Vec<VolumeClaim>>,
    next_uid: u64,
}

struct Member {
    set: Option<StatefulSet>,
    shard: Option<ShardId>,
    generation: Generation,
    /// The preferred zone.
    zone: Option<String>,
    arguments: Vec<String>,
    environment: Vec<(&'static str, String)>,
    pod: Option<LocalPod>,
    /// Each volume is a folder that is removed with the member.
    volumes: Vec<VolumeClaim>,
}

struct LocalPod {
    observed: Pod,
    ports: Ports,
    _reservation: Reservation,
    process: Option<Child>,
    exited_at: Option<Instant>,
    sigterm_sent: bool,
}

impl Kubelet {
    pub(super) fn new(
        folder: PathBuf,
        token_file: PathBuf,
        password_file: Option<PathBuf>,
        certificate_files: Option<CertificateFiles>,
        port: u16,
    ) -> Self {
        let members = BTreeMap::new();
        let next_uid = 0;
        Self {
            folder,
            token_file,
            password_file,
            certificate_files,
            port,
            members,
            retained: BTreeMap::new(),
            next_uid,
        }
    }

    /// Takes over the volumes that [`VOLUMES_VARIABLE`] names.
    pub(super) fn find_retained_volumes(&mut self, spec: &Spec) -> anyhow::Result<()> {
        let Some(folder) = std::env::var_os(VOLUMES_VARIABLE) else { return Ok(()) };
        for volume in std::fs::read_dir(folder)? {
            let volume = volume?;
            let name = volume.file_name().display().to_string();
            let (member, shard) = name.split_once('-').unwrap_or((&name, ""));
            let new = NewMember::anywhere(member.parse()?, shard.parse().ok(), Generation(1));
            std::fs::create_dir(self.folder.join(member))?;
            std::fs::rename(volume.path(), self.folder.join(member).join("data"))?;
            self.retained.insert(new.member, VolumeClaim::created(spec, &new));
        }
        Ok(())
    }

    pub(super) fn create(
        &mut self,
        spec: &Spec,
        new: &NewMember,
        variables: Vec<(&'static str, String)>,
        now: Timestamp,
    ) {
        let set = StatefulSet { own_node_required: false, ..StatefulSet::created(self.uid(), spec, new, now) };
        let arguments = self.arguments(spec, new);
        let NewMember { member, shard, generation, zone, .. } = new.clone();
        let mut environment = build::member_environment(spec, new);
        environment.extend(variables.into_iter().filter(|_| shard.is_some()));
        let directory = self.folder.join(member.to_string());
        // The name `log` is taken by the file with the process's output.
        let folder = |part| directory.join(if part == VolumePart::Log { "log-volume" } else { "data" });
        environment.extend(build::storage_folders(spec, new, |part| folder(part).display().to_string()));
        let volumes = VolumeClaim::created(spec, new);
        let created = Member { set: Some(set), shard, generation, zone, arguments, environment, pod: None, volumes };
        self.retained.remove(&member);
        self.members.entry(member).or_insert(created);
    }

    pub(super) fn delete(&mut self, id: MemberId, uid: &str) {
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.set.as_ref().is_some_and(|set| set.uid == uid) {
            member.set = None;
        }
    }

    pub(super) fn kill(&mut self, id: MemberId) {
        let process = self.members.get_mut(&id).and_then(|member| member.pod.as_mut()?.process.as_mut());
        // Killing fails if the process has already exited.
        process.into_iter().for_each(|process| drop(process.start_kill()));
    }

    pub(super) fn change_volume(&mut self, step: &VolumeStep) {
        let pvcs = self.members.get_mut(&step.member).into_iter().flat_map(|member| &mut member.volumes);
        pvcs.filter(|pvc| pvc.uid == step.uid).for_each(|pvc| pvc.change(step.change));
    }

    pub(super) fn volumes(&self) -> BTreeMap<MemberId, Vec<VolumeClaim>> {
        let with_volumes = self.members.iter().filter(|(_, member)| !member.volumes.is_empty());
        with_volumes.map(|(id, member)| (*id, member.volumes.clone())).chain(self.retained.clone()).collect()
    }

    /// Kills all processes at once, and returns their number. They are restarted as after any other exit.
    pub(super) async fn cut_power(&mut self) -> usize {
        let pods = self.members.values_mut().filter_map(|member| member.pod.as_mut());
        let mut processes: Vec<Child> = Vec::new();
        for pod in pods {
            pod.exited_at = pod.process.is_some().then(Instant::now).or(pod.exited_at);
            processes.extend(pod.process.take());
        }
        // Killing fails only if the process has already exited, in which case there is nothing to wait for.
        processes.iter_mut().for_each(|process| drop(process.start_kill()));
        for process in &mut processes {
            drop(process.wait().await);
        }
        processes.len()
    }

    pub(super) fn certificate_files(&self) -> Option<&CertificateFiles> {
        self.certificate_files.as_ref()
    }

    pub(super) fn endpoints(&self) -> BTreeMap<MemberId, Endpoint> {
        let with_pod = self.members.iter().filter_map(|(id, member)| member.pod.as_ref().map(|pod| (*id, pod.ports)));
        with_pod.map(|(id, ports)| (id, Endpoint::new(HOST, ports.http, self.certificate_files.is_some()))).collect()
    }

    pub(super) fn workloads(&self) -> BTreeMap<MemberId, Workload> {
        let observed = self.members.iter().map(|(id, member)| {
            let workload = Workload {
                generation: member.generation,
                shard: member.shard,
                set: member.set.clone(),
                pod: member.pod.as_ref().map(|pod| pod.observed.clone()),
            };
            (*id, workload)
        });
        observed.collect()
    }

    pub(super) fn process(&self, id: MemberId) -> Option<(u32, Ports)> {
        let pod = self.members.get(&id)?.pod.as_ref()?;
        Some((pod.process.as_ref()?.id()?, pod.ports))
    }

    pub(super) fn ports(&self, id: MemberId) -> Option<Ports> {
        Some(self.members.get(&id)?.pod.as_ref()?.ports)
    }

    /// Reconciles the running processes with the members that should exist.
    pub(super) async fn reconcile(&mut self, nodes: &BTreeMap<String, Node>) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.reap(id);
            self.schedule(id, nodes);
            self.start(id);
            self.terminate(id);
        }
        let folder = &self.folder;
        self.members.retain(|id, member| {
            let stays = member.set.is_some() || member.pod.is_some();
            if !stays {
                // The member was retired, or is in no ring, so its files are no longer needed.
                drop(std::fs::remove_dir_all(folder.join(id.to_string())));
            }
            stays
        });
    }

    /// Updates each pod's readiness, as the readiness probe would.
    pub(super) fn update_readiness(&mut self, statuses: &BTreeMap<MemberId, MemberStatus>, ring: Option<&Ring>) {
        for (id, member) in &mut self.members {
            let Some(pod) = &mut member.pod else { continue };
            let holder = statuses.get(id).map(|status| Holder { member: *id, boot: status.presence.boot });
            let is_ready = holder.zip(ring).is_some_and(|(holder, ring)| ring.is_ready(holder));
            pod.observed.ready_since = is_ready.then(|| pod.observed.ready_since.unwrap_or_else(ready_time));
        }
    }

    /// Kills all processes.
    pub(super) async fn shut_down(&mut self) {
        let pods = self.members.values_mut().filter_map(|member| member.pod.as_mut());
        for process in pods.filter_map(|pod| pod.process.as_mut()) {
            // Killing fails only if the process has already exited, in which case there is nothing to wait for.
            drop(process.start_kill());
            drop(process.wait().await);
        }
        self.members.clear();
    }

    fn reap(&mut self, id: MemberId) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(pod) = &mut member.pod else { return };
        let Some(process) = &mut pod.process else { return };
        let Ok(Some(status)) = process.try_wait() else { return };
        pod.process = None;
        pod.exited_at = Some(Instant::now());
        if member.set.is_none() {
            member.pod = None;
        } else {
            let log = self.folder.join(id.to_string()).join("log");
            let message = format!("the process exited with {status}, see {}", log.display());
            // As with a kubelet, the first restart is not a loop.
            let is_looping = !status.success() && pod.observed.restarts > 0;
            pod.observed.problem = is_looping.then(|| PodProblem { reason: "CrashLoopBackOff".to_owned(), message });
        }
    }

    /// Picks a node as the scheduler would under the members' placement rules: not the node of another copy, another
    /// zone if possible, and the emptiest of the remaining nodes.
    fn schedule(&mut self, id: MemberId, nodes: &BTreeMap<String, Node>) {
        let is_new = self.members.get(&id).is_some_and(|member| member.set.is_some() && member.pod.is_none());
        if !is_new {
            return;
        }
        let shard = self.members.get(&id).and_then(|member| member.shard);
        let node_of = |member: &Member| member.pod.as_ref().and_then(|pod| pod.observed.node.clone());
        let copies = self.members.iter().filter(|(other, member)| **other != id && member.shard == shard);
        let copies: Vec<String> = copies.filter_map(|(_, member)| node_of(member)).collect();
        let taken: Vec<String> = self.members.values().filter_map(node_of).collect();
        let zone = |node: &str| nodes.get(node).map(|node| node.labels.clone());
        let preferred = self.members.get(&id).and_then(|member| member.zone.as_ref());
        let fitting = nodes.iter().filter(|(_, node)| node.ready && node.leave_reason().is_none());
        let best = fitting.min_by_key(|(name, node)| {
            let in_zone = copies.iter().filter(|copy| zone(copy) == zone(name)).count();
            let is_preferred = preferred.is_some_and(|zone| node.labels.values().any(|value| value == zone));
            (copies.contains(name), !is_preferred, in_zone, taken.iter().filter(|taken| taken == name).count())
        });
        let Some((node, _)) = best else { return };
        let observed = Pod { node: Some(node.clone()), ..Pod::created(self.uid()) };
        let taken = self.members.values().filter_map(|member| member.pod.as_ref()).flat_map(|pod| pod.ports.all());
        let taken = taken.collect();
        let Some(member) = self.members.get_mut(&id) else { return };
        let has_sentinel = member.environment.iter().any(|(name, _)| *name == SENTINEL_NAME);
        let Some((ports, _reservation)) = Ports::reserve(self.port, taken, has_sentinel) else { return };
        member.pod =
            Some(LocalPod { observed, ports, _reservation, process: None, exited_at: None, sigterm_sent: false });
    }

    fn start(&mut self, id: MemberId) {
        if self.process(id).is_some() {
            return;
        }
        let seeds: Vec<String> = self
            .members
            .values()
            .filter_map(|member| member.pod.as_ref())
            .map(|pod| format!("{HOST}:{}", pod.ports.peer))
            .collect();
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(pod) = &mut member.pod else { return };
        let waits = pod.exited_at.is_some_and(|at| at.elapsed() < RESTART_AFTER);
        if pod.process.is_some() || member.set.is_none() || waits {
            return;
        }
        let directory = self.folder.join(id.to_string());
        let node = pod.observed.node.clone().unwrap_or_default();
        let own = (&member.arguments[..], &member.environment[..]);
        match spawn(&directory, own, pod.ports, &seeds.join(","), &node, &pod.observed.uid) {
            Ok(process) => {
                pod.observed.restarts += u32::from(pod.exited_at.is_some());
                pod.process = Some(process);
                pod.observed.problem = None;
            }
            Err(error) => {
                pod.exited_at = Some(Instant::now());
                pod.observed.problem =
                    Some(PodProblem { reason: "CannotStart".to_owned(), message: error.to_string() });
            }
        }
    }

    /// Sends SIGTERM to a deleted member once, as the kubelet does when a pod is deleted.
    fn terminate(&mut self, id: MemberId) {
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.set.is_some() {
            return;
        }
        let Some(pod) = &mut member.pod else { return };
        pod.observed.delete(Timestamp::now());
        let running = pod.process.as_ref().and_then(Child::id).and_then(|id| i32::try_from(id).ok());
        match running.and_then(rustix::process::Pid::from_raw) {
            Some(pid) if !pod.sigterm_sent => {
                pod.sigterm_sent = rustix::process::kill_process(pid, rustix::process::Signal::TERM).is_ok();
            }
            Some(_) => {}
            None => member.pod = None,
        }
    }

    fn arguments(&self, spec: &Spec, new: &NewMember) -> Vec<String> {
        let mut arguments = build::member_arguments(spec, new);
        arguments.extend([
            format!("--token-file={}", self.token_file.display()),
            format!("--bind={HOST}"),
            format!("--announce-host={HOST}"),
        ]);
        arguments.extend(self.password_file.as_ref().map(|file| format!("--password-file={}", file.display())));
        if let Some(CertificateFiles { certificate, key }) = &self.certificate_files {
            arguments.push(format!("--tls-certificate-file={}", certificate.display()));
            arguments.push(format!("--tls-key-file={}", key.display()));
        }
        let ca_file = self.folder.join(CLIENT_CA).display().to_string();
        arguments.extend(spec.tls.iter().flat_map(|tls| tls.client_arguments(&ca_file)));
        arguments
    }

    fn uid(&mut self) -> String {
        self.next_uid += 1;
        self.next_uid.to_string()
    }
}

fn ready_time() -> Timestamp {
    let ago_s = std::env::var(READY_AGO_VARIABLE).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    let now = Timestamp::now();
    now.checked_sub(Duration::from_secs(ago_s)).unwrap_or(now)
}

fn spawn(
    directory: &Path,
    (arguments, environment): (&[String], &[(&'static str, String)]),
    ports: Ports,
    seeds: &str,
    node: &str,
    pod_uid: &str,
) -> Result<Child, std::io::Error> {
    let data = directory.join("data");
    std::fs::create_dir_all(&data)?;
    own_program(&directory.join("log"))?
        .arg("node")
        .args(arguments)
        .arg(format!("--data-dir={}", data.display()))
        .arg(format!("--client-port={}", ports.client))
        .arg(format!("--outside-port={}", ports.proxy))
        .arg(format!("--memcached-port={}", ports.memcached))
        .arg(format!("--http-api-port={}", ports.http_api))
        .arg(format!("--peer-port={}", ports.peer))
        .arg(format!("--http-port={}", ports.http))
        .arg(format!("--seeds={seeds}"))
        .arg(format!("--node-name={node}"))
        // Overrides the UID of any pod in which the playground itself is running.
        .env("POD_UID", pod_uid)
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .envs(ports.sentinel.map(|port| ("RINGMASTER_SENTINEL_PORT", port.to_string())))
        .spawn()
}

/// A command that runs this program as a child process, appending its output to `log`.
pub(super) fn own_program(log: &Path) -> Result<Command, std::io::Error> {
    let log = std::fs::File::options().create(true).append(true).open(log)?;
    // A build may have replaced the program's file since the playground started. The kernel still has the old one.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.as_deref().unwrap_or(Path::new("/proc/self/exe")));
    // A separate process group keeps Ctrl-C away from members, which would ask to be replaced.
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0).kill_on_drop(true);
    Ok(command)
}
