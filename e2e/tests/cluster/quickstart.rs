//! Runs the commands of `docs/quickstart.md`, and compares their output with the page.

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::tools::{kubectl, run};

use crate::{run_test, volumes};

#[test]
fn the_quickstart_commands_print_the_documented_output() {
    run_test("the_quickstart_commands_print_the_documented_output", |fixture| async move {
        fixture.require_node_access()?;
        fixture.uninstall().await?;
        volumes::create_default_volumes(&fixture, 6).await?;
        let outcome = follow_the_page(&fixture).await;
        let cleanup = clean_up().await;
        outcome.and(cleanup)
    });
}

async fn follow_the_page(fixture: &Fixture) -> Result<()> {
    let settings = &fixture.settings;
    let root = settings.root.to_string_lossy();
    let page = std::fs::read_to_string(settings.root.join("docs/quickstart.md"))?;
    let page = page.replace("ringmaster-quickstart", "ringmaster");
    // With these, the script skips `kind create cluster` and `docker build`.
    let variables = [
        "CLUSTER=ringmaster".to_owned(),
        format!("IMAGE_ARCHIVES={root}/target/e2e/images/operator.tar:{root}/target/e2e/images/node.tar"),
        format!("OPERATOR_IMAGE={}", settings.operator_image),
        format!("NODE_IMAGE={}", settings.node_image),
        "CLIENT_IMAGE=localhost/valkey:e2e".to_owned(),
    ];
    let steps = steps(&page)?;
    ensure!(steps.iter().any(|(command, _)| command.starts_with("kubectl drain")), "the page has no drain: {steps:?}");
    // Continue after a mismatch, so that one run shows everything that needs correcting on the page.
    let mut mismatches = Vec::new();
    for (command, expected) in steps {
        let script = format!("exec 2>&1; {command}");
        let mut arguments = vec!["--chdir", &root];
        arguments.extend(variables.iter().map(String::as_str));
        arguments.extend(["bash", "-c", &script]);
        let output = run("env", &arguments).await?;
        eprint!("$ {command}\n{output}");
        if !matches(expected, &output) {
            mismatches.push(format!("$ {command}\nThe page shows:\n{expected}\nThe output was:\n{output}"));
        }
    }
    ensure!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    Ok(())
}

async fn clean_up() -> Result<()> {
    kubectl(&["uncordon", "ringmaster-worker"]).await?;
    kubectl(&["delete", "deployment/client", "cachecluster/sessions", "--ignore-not-found"]).await?;
    kubectl(&["wait", "pod", "--for=delete", "-l", "app.kubernetes.io/instance=sessions", "--timeout=120s"]).await?;
    kubectl(&["delete", "pvc", "-l", "app.kubernetes.io/instance=sessions"]).await?;
    volumes::delete_volumes().await
}

/// Each command in the page's `console` blocks, with the output that follows it.
fn steps(page: &str) -> Result<Vec<(&str, &str)>> {
    let mut steps = Vec::new();
    for rest in page.split("```console").skip(1) {
        let (block, _) = rest.split_once("\n```").context("a console block is not closed")?;
        steps.extend(block.split("\n$ ").skip(1).map(|step| step.split_once('\n').unwrap_or((step, ""))));
    }
    Ok(steps)
}

/// Whether the output is as expected, where `...` matches any text and whitespace is ignored.
fn matches(expected: &str, output: &str) -> bool {
    let squeeze = |text: &str| text.split_whitespace().collect::<String>();
    let parts: Vec<String> = expected.split("...").map(squeeze).collect();
    let output = squeeze(output);
    let [first, middle @ .., last] = parts.as_slice() else { return squeeze(expected) == output };
    let between = output.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    between.and_then(|rest| middle.iter().try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}
