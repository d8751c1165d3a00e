"""Each framework, configured as in docs/use/frameworks.md, stores something in a cluster with a password."""

import os
import subprocess
import sys

import pages
import pytest
import redis
from replacement import HERE, JAVA, TRIXIE, ruby

PAGE = "use/frameworks.md"
MANIFEST = """
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: frameworks}
spec: {shards: 1, copies: 2, clusterMode: false, auth: {passwordSecret: {name: login}}}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: secret}
"""
DJANGO = """
from django.conf import settings
settings.configure(CACHES=CACHES, SESSION_ENGINE=SESSION_ENGINE, SECRET_KEY="of a test")
__import__(SESSION_ENGINE, fromlist=["SessionStore"]).SessionStore().create()
"""
LARAVEL = """
require 'Illuminate/autoload.php';
$redis = [%s]['redis'];
$manager = new Illuminate\\Redis\\RedisManager(null, $redis['client'], $redis);
(new Illuminate\\Cache\\RedisStore($manager, 'laravel', 'cache'))->put('home', 'hello', 600);
"""


def python(word):
    """The block of Python that contains this word."""
    return next(f"import os{block}" for block in pages.code(PAGE, "python").split("import os") if word in block)


CASES = {
    "Django": ([sys.executable, "-c", python("CACHES") + DJANGO], 0, "*django.contrib.sessions.cache*"),
    "Celery": ([sys.executable, "-c", python("Celery") + "app.send_task('note')"], 0, "celery"),
    "Laravel": (
        ["php", "-d", f"include_path={TRIXIE / 'share' / 'php'}", "-r", LARAVEL % pages.code(PAGE, "php")],
        1,
        "laravel*home",
    ),
    "Sidekiq": (
        [*ruby(), "-rsidekiq", "-e", pages.code(PAGE, "ruby") + "Sidekiq::Client.push('class' => 'A', 'args' => [])"],
        0,
        "queue:default",
    ),
    "Spring Boot": ([*JAVA, HERE / "java" / "SpringBootCache.java"], 0, "pages::home"),
}


@pytest.fixture(scope="module")
def port(start_for_module, tmp_path_factory):
    manifest = tmp_path_factory.mktemp("frameworks") / "cluster.yaml"
    manifest.write_text(MANIFEST)
    return start_for_module("-f", str(manifest)).port


@pytest.mark.parametrize("name", CASES)
def test_a_framework_stores_its_data(port, tmp_path, name):
    command, database, pattern = CASES[name]
    (tmp_path / "application.properties").write_text(pages.code(PAGE, "properties"))
    variable = "JOBS_URL" if name == "Sidekiq" else "REDIS_URL"
    url = f"redis://default:secret@127.0.0.1:{port}"
    subprocess.run(command, cwd=tmp_path, env=os.environ | {variable: url}, check=True, timeout=100)
    assert len(redis.Redis.from_url(f"{url}/{database}").keys(pattern)) == 1
