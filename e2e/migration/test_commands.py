"""What the commands of a migration print, and how they exit."""


def test_a_refused_cut_over_is_withdrawn_and_the_next_one_succeeds(servers, targets):
    source = servers.standalone("valkey9", password="hunter2")
    application = source.client(client_name="forgotten")
    application.set("key", "value")
    target = targets.following(source)
    playground = target.playground
    assert "verification passed: 1 key equal, 0 different" in playground.command("verify")
    assert "nothing to accept" in playground.attempt("accept-empty").stderr

    refused = playground.attempt("cut-over")
    assert refused.returncode == 1
    assert "ClientsAtSource" in refused.stderr
    assert "The cut-over was withdrawn" in refused.stderr
    target.until(lambda: "still at the source" in playground.command("status"))
    status = playground.command("status")
    assert f"following {source.url}: Forwarding" in status
    assert "pending" not in status

    # Repeating it is harmless.
    for _ in range(2):
        assert "The source rejects writes" in target.cut_over()
    late = playground.attempt("verify")
    assert late.returncode == 1
    assert "has cut over" in late.stderr
    assert "hunter2" not in target.output() + status


def test_a_cut_over_that_times_out_says_what_it_waited_for(servers, targets):
    source = servers.standalone("valkey9", password="right")
    target = targets.following(source, secret={"password": "wrong"}, wait=False)
    reason = target.problem()["reason"]
    result = target.playground.attempt("cut-over", "--timeout-seconds", "1")
    assert result.returncode == 1
    assert f"timed out after 1 s: {reason}" in result.stderr
    assert "pending" not in target.playground.command("status")


def test_a_playground_with_a_wrong_source_does_not_start(targets):
    output = targets.importing("redis://:hunter2@127.0.0.1", wait=False).playground.failure()
    assert "put credentials into the Secret" in output
    assert "hunter2" not in output
    target = targets.start(follow={"url": "redis://127.0.0.1:1", "secretName": "old"}, wait=False)
    assert "the Secret old is not in the file" in target.playground.failure()
