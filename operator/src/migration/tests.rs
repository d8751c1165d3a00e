use std::cell::RefCell;

use serde_json::json;

use super::*;

/// A fake store that calls `operator` to update the status before each read.
struct ScriptedStore<F> {
    cluster: RefCell<CacheCluster>,
    operator: F,
}

impl<F: Fn(&CacheCluster, &mut FollowStatus)> ClusterStore for ScriptedStore<F> {
    async fn read(&self) -> anyhow::Result<CacheCluster> {
        let mut cluster = self.cluster.borrow().clone();
        let mut follow = FollowStatus { cut_over_pending: serve(&cluster) == Serve::Here, ..FollowStatus::default() };
        (self.operator)(&cluster, &mut follow);
        let status = cluster.status.get_or_insert_default();
        (status.follow, status.observed_generation) = (Some(follow), cluster.metadata.generation.unwrap_or(0));
        Ok(cluster)
    }

    async fn edit(&self, edit: Edit) -> anyhow::Result<()> {
        edit.apply(&mut self.cluster.borrow_mut());
        Ok(())
    }
}

const WAIT: WaitOptions = WaitOptions { timeout_seconds: 60 };
const UNFENCED: CutOverOptions = CutOverOptions {
    dry_run: false,
    accept: Vec::new(),
    source_lost: false,
    unfenced: true,
    ignore_clients: false,
    wait: WAIT,
};

fn scripted<F: Fn(&CacheCluster, &mut FollowStatus)>(operator: F) -> ScriptedStore<F> {
    let spec = serde_json::from_value(json!({"shards": 1, "copies": 1, "follow": {"url": "redis://old"}})).unwrap();
    ScriptedStore { cluster: RefCell::new(CacheCluster::new("sessions", spec)), operator }
}

fn serve(cluster: &CacheCluster) -> Serve {
    cluster.spec.follow.as_ref().unwrap().serve
}

fn problem(reason: &str) -> Option<FollowProblem> {
    Some(FollowProblem { reason: reason.to_owned(), message: "why".to_owned() })
}

/// Runs `cut-over --unfenced`, and returns its error and the resulting `spec.follow`.
async fn attempt(operator: impl Fn(&CacheCluster, &mut FollowStatus)) -> (Option<String>, Follow) {
    let store = scripted(operator);
    let result = cut_over(&store, &UNFENCED).await;
    (result.err().map(|error| error.to_string()), store.cluster.into_inner().spec.follow.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_cut_over_that_fails_or_times_out_is_withdrawn_with_its_flags() {
    for (reason, start) in [("VerifyFailed", "VerifyFailed: why"), ("Lagging", "timed out after 60 s: Lagging: why")] {
        let (error, follow) = attempt(|_, status| status.cut_over_problem = problem(reason)).await;
        assert_eq!(error.unwrap(), format!("{start}\nThe cut-over was withdrawn. Requests still go to the source."));
        assert_eq!((follow.serve, follow.unfenced), (Serve::Source, false));
    }
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_that_does_not_reach_the_ring_is_reported() {
    let (error, _) = attempt(|_, status| status.cut_over_pending = true).await;
    assert!(error.unwrap().contains("MAY STILL HAPPEN"));
}

#[tokio::test(start_paused = true)]
async fn a_cut_over_that_overtakes_its_withdrawal_succeeds() {
    let (error, follow) = attempt(|cluster, status| {
        if cluster.metadata.generation >= Some(2) {
            status.stage = Stage::Serving;
        }
    })
    .await;
    assert_eq!((error, follow.serve), (None, Serve::Here));
}

#[tokio::test(start_paused = true)]
async fn the_problem_of_an_earlier_cut_over_does_not_end_the_next_one() {
    let began = Instant::now();
    let (error, _) = attempt(|_, status| match began.elapsed().as_secs() {
        0..3 => status.cut_over_problem = problem("CannotFence"),
        _ => status.stage = Stage::Serving,
    })
    .await;
    assert_eq!(error, None);
}

#[tokio::test(start_paused = true)]
async fn verify_does_not_take_an_earlier_result_for_its_own_and_removes_its_request() {
    let earlier = json!({"request": "earlier", "finished": true, "passed": true});
    let store = scripted(|_, status| status.verification = serde_json::from_value(earlier.clone()).unwrap());
    assert!(
        verify(&store, &VerifyOptions { repair: false, wait: WAIT })
            .await
            .unwrap_err()
            .to_string()
            .starts_with("timed out")
    );
    assert_eq!(store.cluster.into_inner().metadata.annotations, Some([].into()));
}
