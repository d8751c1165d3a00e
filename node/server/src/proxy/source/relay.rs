//! The task that relays one client's requests to the source, in order.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::ShardEpoch;
use tokio::sync::{mpsc, oneshot};

use super::keyspace::KeyspaceCommand;
use super::request::Request;
use super::router::{Answer, Context, Failure, Router};
use super::waits::{ReplicaWait, resolve_stream_ends};
use crate::proxy::pool::ClientSettings;
use crate::proxy::proxied::ProxiedRequest;
use crate::state::Shared;
use crate::state::following::Permit;
use crate::state::thread::Thread;

/// How many requests of a client may be in flight. The size of their replies is not known beforehand.
pub(crate) const IN_FLIGHT_MAX: usize = 256;
/// How soon after the cut-over an idle client's connections to the source are closed.
const IDLE_CHECK: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) enum Operation {
    Request(Request),
    Keyspace(KeyspaceCommand),
    /// Resolves an XREAD. The result is the same command with each `$` replaced by an id.
    ResolveStreamEnds {
        args: Vec<Vec<u8>>,
        streams: usize,
    },
    Wait(ReplicaWait),
}

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) operation: Operation,
    /// `None` if the job touches no data, so that the pause for the cut-over need not wait for it.
    pub(crate) permit: Option<Permit>,
    /// The proxied request whose only part receives the reply.
    pub(crate) proxied: Rc<ProxiedRequest>,
}

/// The handle of a relay task. Once it is dropped, the task finishes its non-blocking jobs and exits.
#[derive(Debug)]
pub(crate) struct Relay {
    jobs: mpsc::UnboundedSender<Job>,
    _client: oneshot::Receiver<()>,
}

impl Relay {
    pub(crate) fn start(thread: &Thread) -> Self {
        let (jobs, queue) = mpsc::unbounded_channel();
        let (client, _client) = oneshot::channel();
        let limits = thread.limits();
        let of_all_clients = Some(limits.memory_bytes_max).filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
        tokio::task::spawn_local(run(
            Arc::clone(&thread.shared),
            queue,
            client,
            limits.replies.hard_bytes().min(of_all_clients),
        ));
        Self { jobs, _client }
    }

    pub(crate) fn send(&self, job: Job) {
        if let Err(unsent) = self.jobs.send(job) {
            unsent.0.proxied.mark_lost(0, false);
        }
    }
}

impl Job {
    fn pipelined(&self) -> Option<&Request> {
        match &self.operation {
            Operation::Request(request) if request.may_be_pipelined() => Some(request),
            _ => None,
        }
    }

    fn user(&self) -> Option<&[u8]> {
        match &self.operation {
            Operation::Request(request) => request.user.as_deref(),
            _ => None,
        }
    }

    /// The settings and epoch that the jobs of one pipeline must share. `None` if the job cannot be pipelined.
    fn pipeline(&self) -> Option<(&ClientSettings, Option<ShardEpoch>)> {
        self.pipelined().and(self.permit.as_ref()).map(|permit| (&*self.proxied.settings, permit.epoch))
    }

    fn blocks(&self) -> bool {
        matches!(self.operation, Operation::Wait(_) | Operation::Request(Request { blocks_for: Some(_), .. }))
    }
}

async fn run(
    shared: Arc<Shared>,
    mut queue: mpsc::UnboundedReceiver<Job>,
    mut client: oneshot::Sender<()>,
    reply_bytes_max: usize,
) {
    let mut router = Router::default();
    loop {
        let mut jobs = Vec::new();
        match tokio::time::timeout(IDLE_CHECK, queue.recv_many(&mut jobs, IN_FLIGHT_MAX)).await {
            Ok(0) => return,
            Err(_) if !shared.is_following() => router = Router::default(),
            _ => {}
        }
        let is_one_pipeline =
            |a: &Job, b: &Job| a.pipeline().is_some() && a.pipeline() == b.pipeline() && a.user() == b.user();
        while let Some(count) = jobs.chunk_by(is_one_pipeline).next().map(<[Job]>::len) {
            // Drop each batch's permits when it ends, because a WAIT after it may block forever.
            let batch: Vec<_> = jobs.drain(..count).collect();
            let Some(last) = batch.last() else { continue };
            let ClientSettings { db, protocol, .. } = *last.proxied.settings;
            let context = Context {
                shared: &shared,
                permit: last.permit.as_ref(),
                user: last.user(),
                db,
                protocol,
                reply_bytes_max,
            };
            let answers = tokio::select! {
                biased;
                // Closing the connection keeps the source from popping an element for a client that has gone.
                () = client.closed(), if last.blocks() => return,
                answers = execute(&mut router, context, &batch) => answers,
            };
            let is_in_time = context.is_permitted();
            for (job, answer) in batch.iter().zip(answers) {
                match answer {
                    Ok(reply) | Err(Failure::Error(reply)) if is_in_time => job.proxied.set_reply(0, reply),
                    _ => return job.proxied.mark_lost(0, false),
                }
            }
        }
    }
}

async fn execute(router: &mut Router, context: Context<'_>, batch: &[Job]) -> Vec<Answer> {
    let [only] = batch else {
        return router.call_all(context, &batch.iter().filter_map(Job::pipelined).collect::<Vec<_>>()).await;
    };
    vec![match &only.operation {
        Operation::Request(request) => router.call(context, request).await,
        Operation::Keyspace(command) => Box::pin(command.run(router, context)).await,
        Operation::ResolveStreamEnds { args, streams } => resolve_stream_ends(router, context, args, *streams).await,
        Operation::Wait(wait) => Box::pin(wait.run(router, context)).await,
    }]
}
