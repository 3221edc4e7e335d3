"""Builds as users run them, beyond one Dockerfile and its image."""

import base64
import functools
import hashlib
import http.server
import json
import re
import shlex
import subprocess
import tarfile
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Callable

from common import DOCKER, HOST_DIR, OLD_DOCKER, SHOAL, WORK, call, must, write
from harness.wait import wait_until

RANDOM = "cat /proc/sys/kernel/random/uuid"
# The host's address in the lab.
HOST = "10.254.0.1"


class Files(http.server.SimpleHTTPRequestHandler):
    def do_GET(self) -> None:
        if "private" in self.path and self.headers["Authorization"] != "Bearer t0ken":
            return self.send_error(401)
        super().do_GET()

    def log_message(self, *_) -> None:
        pass


class Repositories(Files):
    """Serves git repositories, and notes the logins it sees. /to/PORT/PATH redirects to that port."""

    def do_GET(self) -> None:
        login = self.headers["Authorization"]
        self.server.logins.add(login)
        if self.server.login not in (None, login):
            self.send_response(401)
            self.send_header("WWW-Authenticate", 'Basic realm="git"')
        elif self.path.startswith("/to/"):
            self.send_response(302)
            self.send_header("Location", f"http://{HOST}:{self.path.removeprefix('/to/')}")
        else:
            return super().do_GET()
        self.end_headers()


class Scenario(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(tempfile.mkdtemp(dir=WORK))

    def write(self, dockerfile: str, **files: str) -> None:
        write(self.dir, {"Dockerfile": dockerfile, **files})

    def docker(self, line: str, client: list = DOCKER, **options) -> str:
        return must([*client, *shlex.split(line)], cwd=self.dir, **options)

    def shoal(self, line: str) -> str:
        return self.docker(line, SHOAL)

    def refused(self, line: str, words: str, client: list = DOCKER, **options) -> None:
        code, log = call([*client, *shlex.split(line)], self.dir, **options)
        self.assertNotEqual(code, 0, log)
        self.assertIn(words, log)

    def build(self, options: str = "", client: list = SHOAL) -> list[str]:
        """Returns the words of the image's /out."""
        self.log = self.docker(f"build --progress=plain -t built {options} .", client)
        return self.out()

    def out(self, image: str = "built") -> list[str]:
        return self.shoal(f"run --rm --network none {image} cat /out").split()

    def start(self, words: list) -> subprocess.Popen:
        process = subprocess.Popen(words, cwd=self.dir, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def serve(self, handler: type = Files) -> str:
        self.server = server = http.server.ThreadingHTTPServer(("", 0), functools.partial(handler, directory=self.dir))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"http://{HOST}:{server.server_port}"

    def until(self, holds: Callable[[], object]) -> None:
        wait_until(self.id(), holds, timeout_s=60, poll_s=0.02)


class Cache(Scenario):
    def test_content_counts_and_times_do_not(self) -> None:
        self.write(f"FROM busybox\nRUN {RANDOM} >out\nCOPY --exclude=b . /c\nRUN {RANDOM} >>out", a="1", b="1")
        first, image = self.build(client=DOCKER), self.docker("build -q .")
        write(self.dir, {"a": "1", "b": "2"})
        self.assertEqual(self.build(client=DOCKER), first)
        self.assertEqual(self.log.count("CACHED"), 4, self.log)
        self.assertIn("writing image " + image.strip(), self.log)
        for change in (lambda path: path.write_text("2"), lambda path: path.chmod(0o755), Path.unlink):
            change(self.dir / "a")
            before, first = first, self.build()
            self.assertEqual([old == new for old, new in zip(before, first)], [True, False])

    def test_a_stage_that_ran_anew_and_came_out_the_same_changes_nothing(self) -> None:
        self.write("FROM busybox AS one\nARG A\nRUN echo ${A%.*} >f\n"
                   f"FROM busybox\nCOPY --from=one f /\nRUN {RANDOM} >out")
        first = self.build("--build-arg A=1.1")
        self.assertEqual(self.build("--build-arg A=1.2"), first)
        self.assertNotEqual(self.build("--build-arg A=2.1"), first)

    def test_a_stage_that_was_built_without_cache_is_used_by_later_builds(self) -> None:
        self.write(f"FROM busybox AS one\nRUN {RANDOM} >f\nFROM one\nRUN cp f out")
        first = self.build()
        self.shoal("build --no-cache --target one .")
        second = self.build()
        self.assertEqual(len({*first, *second, *self.build("--no-cache-filter one")}), 3)

    def test_a_linked_layer_outlives_its_base(self) -> None:
        self.write("FROM busybox\nARG A\nRUN echo $A >a\nCOPY --link out /\nCOPY --link out /", out="linked")
        self.build("--build-arg A=1")
        self.assertEqual(self.build("--build-arg A=2"), ["linked"])
        self.assertRegex(self.log, r"COPY --link out /\n#\d+ CACHED")

    def test_stages_run_side_by_side_and_equal_steps_once(self) -> None:
        meet = "RUN --mount=type=cache,target=/meet echo x >>meet/{0} && " \
               "timeout 60 sh -c 'until [ -e meet/{1} ]; do sleep 0.1; done' && sleep 0.3 && cp meet/{0} /\n"
        self.write("FROM busybox AS a\n" + meet.format("a", "b") + "FROM busybox\n" + meet.format("b", "a")
                   + "RUN --mount=from=a,target=/s cat s/a b >out")
        other = self.start([*SHOAL, "build", "."])
        self.assertEqual((self.build(), other.wait()), (["x", "x"], 0))

    def test_cache_mounts_stay_until_a_prune(self) -> None:
        self.write("FROM busybox\nARG A\nRUN --mount=type=cache,target=/kept echo $A >>kept/f && cp kept/f out")
        self.build("--build-arg A=1")
        self.assertRegex(self.docker("buildx du --verbose"), "cached mount /kept")
        self.docker("buildx prune -f --filter until=1h")
        self.assertEqual(self.build("--build-arg A=2"), ["1", "2"])
        self.docker("buildx prune -f --filter type=exec.cachemount")
        self.assertEqual(self.build("--build-arg A=2") + self.build("--build-arg A=3"), ["1", "2", "3"])
        self.docker("builder prune -af", OLD_DOCKER)
        self.assertRegex(self.docker("system df"), r"Build Cache +0 +0 +0B")
        self.assertEqual(list((HOST_DIR / "data/build/folders").iterdir()), [])
        self.assertEqual(self.out(), ["3"])

    def test_an_image_in_a_registry_is_a_base_and_a_cache(self) -> None:
        settings = "version: 0.1\nstorage: {inmemory: {}}\nhttp: {addr: '127.0.0.1:5000'}"
        self.write(f"FROM busybox\nRUN {RANDOM} >out # pushed", settings=settings)
        self.start(["docker-registry", "serve", "settings"])
        self.until(lambda: call(["busybox", "wget", "-qO-", "http://127.0.0.1:5000/v2/"])[0] == 0)
        name = "127.0.0.1:5000/app"
        self.docker(f"build --push --cache-to type=inline -t {name} .")
        first = self.out(name)
        for options, text in ((f"--cache-from {name}", None), ("--pull", f"FROM {name}\nRUN true")):
            call([*SHOAL, "image", "rm", name, "built"])
            self.shoal("builder prune -af")
            if text:
                self.write(text)
            self.assertEqual(self.build(options, DOCKER), first)
        write(self.dir, {"compose.yaml": f"services: {{app: {{image: '{name}'}}}}"})
        self.assertRegex(self.shoal("compose -p pinned config --resolve-image-digests --images"),
                         f"^{name}:latest@sha256:[0-9a-f]{{64}}$")

    def test_parallel_pushes_upload_a_layer_once(self) -> None:
        settings = "version: 0.1\nstorage: {filesystem: {rootdirectory: blobs}}\nhttp: {addr: '127.0.0.1:5001'}"
        self.write(f"FROM busybox\nRUN {RANDOM} >out # in parallel", settings=settings)
        self.start(["docker-registry", "serve", "settings"])
        self.until(lambda: call(["busybox", "wget", "-qO-", "http://127.0.0.1:5001/v2/"])[0] == 0)
        names = [f"127.0.0.1:5001/app:{tag}" for tag in "abcd"]
        self.build("-t " + " -t ".join(names))
        with ThreadPoolExecutor(len(names)) as pool:
            log = "".join(pool.map(lambda name: self.docker(f"push {name}"), names))
        self.assertEqual(log.count(": Pushed"), 2, log)

    def test_an_imported_cache_serves_only_the_build_that_names_it(self) -> None:
        first_step = f"FROM busybox\nRUN {RANDOM} >out # imported\n"
        self.write(first_step + f"RUN {RANDOM} >>out")
        # The layers are dated in the year 2100.
        imported = self.build("-t earlier --cache-to type=inline --build-arg SOURCE_DATE_EPOCH=4102444800")
        self.shoal("builder prune -af")
        self.write(first_step)
        self.assertEqual(self.build("--cache-from earlier"), imported[:1])
        self.write(first_step + f"RUN {RANDOM} >>out")
        later = self.build()
        self.assertEqual([old == new for old, new in zip(imported, later)], [True, False])
        self.assertNotIn(imported[0], self.build("--no-cache"))


class Steps(Scenario):
    def test_a_linked_copy_is_reused_unless_it_would_damage_the_base(self) -> None:
        """Each base differs from the one before, so only a linked layer can come from the cache."""
        for number, (base, step, is_linked, expected) in enumerate([
            ("true", "a /d/", False, "755 0"),
            ("mkdir /d", "a /d/", True, "755 0"),
            ("mkdir -m 1777 /d", "a /d/", False, "1777 0"),
            ("mkdir /d && chown 7 /d", "a /d/", False, "755 7"),
            ("mkdir /e && ln -s e /d", "a /d/", False, "777 0"),
            ("mkdir /d", "a /d", False, "755 0"),
            ("true", "a /d/a", False, "755 0"),
            ("mkdir /d && echo old >/d/a", "a /d/a", True, "755 0"),
            ("mkdir -m 2775 /d", "a /d/", False, "2775 0"),
            ("echo app:x:7:7::/: >>/etc/passwd", "--chown=app a /d/", False, "755 7"),
        ]):
            with self.subTest(base=base, step=step):
                self.write(f"FROM busybox\nRUN {base} && echo {number} >/number\nCOPY --link {step}\n"
                           "RUN (stat -c '%a %u' /d; cat /d/a) >/out", a=self.dir.name)
                self.assertEqual(self.build(), [*expected.split(), self.dir.name])
                vertex = re.search(r"(#\d+) .*COPY --link", self.log)[1]
                self.assertEqual(f"{vertex} CACHED" in self.log, is_linked, self.log)

    def test_a_step_keeps_its_hostname_file_and_gets_an_empty_optional_secret(self) -> None:
        self.write("# check=error=true\nFROM busybox\nEXPOSE ${PORT:-80}\nRUN echo mine >/etc/hostname\n"
                   "RUN --mount=type=secret,id=none,env=TOKEN set -u; echo $(cat /etc/hostname) [$TOKEN] >/out")
        self.assertEqual(self.build(), ["mine", "[]"])

    def test_new_directories_inherit_the_group_of_a_setgid_parent(self) -> None:
        self.write("FROM busybox\nRUN mkdir /d && chgrp 8 /d && chmod g+s /d\nCOPY a /d/e/\n"
                   "RUN stat -c '%a %g' /d/e >/out", a="")
        self.assertEqual(self.build(), ["2755", "8"])

    def test_an_image_has_the_requested_platform(self) -> None:
        self.write("FROM --platform=$BUILDPLATFORM scratch\nARG TARGETVARIANT\nLABEL variant=$TARGETVARIANT")
        self.shoal("build --platform linux/arm/7 -t crossed .")
        shown = self.shoal("image inspect -f '{{.Architecture}} {{.Variant}} {{.Config.Labels.variant}}' crossed")
        self.assertEqual(shown.split(), ["arm", "v7", "v7"])

    def test_a_secret_is_in_no_log_and_no_file_of_the_node(self) -> None:
        self.write("FROM busybox\nRUN --mount=type=secret,id=k --mount=type=secret,id=k,env=K "
                   "cat /run/secrets/k && echo $K >&2 && echo ${#K} >out", key="s3cr3t-value")
        self.assertEqual(self.build("--secret id=k,src=key", DOCKER), ["12"])
        self.assertEqual((self.log.count("****"), self.log.count("s3cr3t")), (2, 0), self.log)
        self.until(lambda: call(["grep", "-rqs", "s3cr3t", HOST_DIR / "data", HOST_DIR / "log"])[0] == 1)

    def test_mount_points_are_neither_created_nor_removed_on_the_host(self) -> None:
        write(self.dir, {"outside/stub": ""})
        outside = self.dir / "outside"
        self.write(f"FROM busybox\nRUN ln -s {outside} /link\n"
                   "RUN --mount=type=tmpfs,target=/link/new --mount=source=f,target=/link/file true\n"
                   f"RUN --mount=source=f,target=/d/stub mv /d /e; ln -s {outside} /d; echo ran >out", f="")
        self.assertEqual(self.build(), ["ran"])
        self.assertEqual([path.name for path in outside.iterdir()], ["stub"])

    def test_a_cache_mount_does_not_lead_to_files_of_the_host(self) -> None:
        write(self.dir, {"outside/secret": ""})
        outside = self.dir / "outside"
        cache = f"--mount=type=cache,id=../../../../../../../..{outside},target=/c"
        self.write(f"FROM busybox\nRUN {cache} ln -s {outside} /c/link\nRUN {cache},source=link ls /c/ >out")
        self.assertNotIn("secret", self.build())
        self.assertEqual([path.name for path in outside.iterdir()], ["secret"])

    def test_ssh_reaches_the_clients_agent(self) -> None:
        tool = ["/usr/bin/ssh-add", *re.findall(r"/\S+", must(["ldd", "/usr/bin/ssh-add"]))]
        must(["cp", "-L", "--parents", *tool, self.dir])
        must(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "mine", "-f", self.dir / "key"])
        self.start(["ssh-agent", "-D", "-a", "agent"])
        self.until(lambda: call(["ssh-add", "key"], self.dir, {"SSH_AUTH_SOCK": "agent"})[0] == 0)
        self.write("FROM busybox\nCOPY --parents lib* usr /\nRUN --mount=type=ssh ssh-add -l >out")
        for client in (DOCKER, SHOAL):
            self.assertIn("mine", self.build("--no-cache --ssh default=agent", client))

    def test_networks_limits_and_entitlements(self) -> None:
        port = self.serve().rsplit(":", 1)[1]
        device = {"name": "one", "containerEdits": {"env": ["CARD=given"]}}
        write(WORK, {"cdi/a.json": json.dumps({"cdiVersion": "0.6.0", "kind": "a.test/card", "devices": [device]})})
        self.write(f"FROM busybox\nRUN wget -qO- http://{HOST}:{port}/f >out && ulimit -n >>out\n"
                   "RUN grep -cw outer /etc/hosts >>out && grep -c size=2048k /proc/mounts >>out\n"
                   f"RUN --network=host wget -qO- http://127.0.0.1:{port}/f >>out\n"
                   "RUN --security=insecure mount -t tmpfs none /tmp\nRUN ! mount -t tmpfs none /tmp\n"
                   "RUN --device=a.test/card=one echo $CARD >>out", f="served\n")
        options = "--allow network.host --allow security.insecure --ulimit nofile=77 --shm-size 2m " \
                  "--add-host outer:host-gateway"
        self.refused(f"build {options} .", "--allow device=a.test/card=one")
        self.assertEqual(self.build(options + " --allow device", DOCKER), "served 77 1 1 served given".split())

    def test_a_step_on_the_host_network_resolves_its_hostname(self) -> None:
        self.write("FROM busybox\nRUN grep -w box /etc/hosts >out")
        self.assertEqual(self.build("--network host --build-arg BUILDKIT_SANDBOX_HOSTNAME=box"), ["127.0.0.1", "box"])

    def test_privileges_need_their_entitlement(self) -> None:
        for flag, name in (("--network=host", "network.host"), ("--security=insecure", "security.insecure")):
            self.write(f"FROM busybox\nRUN {flag} true")
            self.refused("build .", f"{name} is not allowed", SHOAL)

    def test_a_client_that_goes_away_ends_its_build(self) -> None:
        self.write("FROM busybox\nRUN sleep 987654")
        for client in (SHOAL, OLD_DOCKER):
            process = self.start([*client, "build", "."])
            self.until(lambda: "sleep 987654" in must(["busybox", "ps"]))
            self.assertEqual(self.shoal("ps -q"), "")
            process.kill()
            self.until(lambda: "sleep 987654" not in must(["busybox", "ps"]))
            self.until(lambda: "build-" not in self.shoal("network inspect bridge"))
            self.until(lambda: not list((HOST_DIR / "data/containers").glob("build-*")))


class Sources(Scenario):
    def pack(self, *names: str) -> bytes:
        must(["tar", "czf", "all.tgz", "--owner=5", *names], cwd=self.dir)
        return (self.dir / "all.tgz").read_bytes()

    def test_urls(self) -> None:
        url = self.serve()
        self.write("", a="one\n", private="two\n")
        digest = hashlib.sha256(self.pack("a")).hexdigest()
        self.write(f"FROM busybox\nARG SUM\nADD --checksum=sha256:$SUM --unpack {url}/all.tgz /u\n"
                   f"ADD {url}/private /d/\nRUN (cat u/a d/private && stat -c %a d/private) >out", token="t0ken")
        login = f"--secret id=HTTP_AUTH_TOKEN_{HOST},src=token"
        self.refused(f"build --build-arg SUM={digest} .", "401", SHOAL)
        self.refused(f"build {login} --build-arg SUM={'0' * 64} .", "digest mismatch", SHOAL)
        for text in ("two", "three"):
            write(self.dir, {"private": text + "\n"})
            self.assertEqual(self.build(f"{login} --build-arg SUM={digest}"), ["one", text, "600"])

    def test_git(self) -> None:
        url = self.serve() + "/repo/.git"
        write(self.dir / "repo", {"app/Dockerfile": "FROM busybox\nCOPY out /", "app/out": "tagged"})
        git = "git -c user.name=test -c user.email=test@test.invalid"
        must(["sh", "-ec", f"git init -q; git add .; {git} commit -qm 1; git tag v1; echo newest >app/out;"
                           f"{git} commit -qam 2; git update-server-info"], cwd=self.dir / "repo")
        self.docker(f"build -t built {url}#v1:app")
        self.assertEqual(self.out(), ["tagged"])
        self.write(f"FROM busybox\nADD --keep-git-dir {url} /r\nRUN cat r/app/out r/.git/HEAD >out; {RANDOM} >>out")
        first = self.build()
        self.assertEqual(first[:2], ["newest", must(["git", "rev-parse", "HEAD"], cwd=self.dir / "repo").strip()])
        self.assertEqual(self.build(), first)
        self.write(f"FROM busybox\nADD --checksum={first[1]} {url}#v1 /r")
        self.refused("build .", "expected checksum", SHOAL)

    def test_a_kept_git_dir_has_its_tag_or_branch_and_a_branch_wins(self) -> None:
        url = self.serve() + "/app.git/.git"
        self.commit("app", "echo tagged >kind")
        self.commit("app", "git tag -am 1 v1; git tag both; echo branch >kind; git checkout -qb both")
        for name, expected in [("v1", ["tagged", "r/.git/refs/tags/v1"]), ("both", ["branch", "r/.git/refs/heads/both"])]:
            self.write(f"FROM busybox\nADD --keep-git-dir {url}#{name} /r\nRUN (cat r/kind; ls r/.git/refs/*/{name}) >out")
            self.assertEqual(self.build(), expected)

        self.write(f"FROM busybox\nADD --keep-git-dir {url} /r\nRUN ls r/.git/refs/heads >out")
        self.assertEqual(self.build(), ["both"])

    def test_a_build_past_a_limit_is_refused_before_any_work(self) -> None:
        for step in ("COPY a /", "COPY a* /", "RUN true"):
            self.write("FROM busybox\nRUN false\n" + f"{step}\n" * 200, a="a")
            self.refused("build .", "at most 127 layers", SHOAL)

        with (self.dir / "Dockerfile").open("wb") as sparse:
            sparse.truncate(1 << 40)
        self.refused("build .", "Dockerfile: the file is larger than 4194304 bytes", SHOAL)
        (self.dir / "Dockerfile").unlink()

    def test_a_linked_dockerfile_may_be_beside_large_files(self) -> None:
        write(self.dir, {"files/real": "FROM busybox\nRUN echo built >/out", "large": "x" * (5 << 20)})
        (self.dir / "Dockerfile").symlink_to("files/real")
        self.assertEqual(self.build(), ["built"])

    def test_a_git_ref_is_never_an_option(self) -> None:
        self.write(f"FROM busybox\nADD {self.serve()}/repo.git#--upload-pack=true /r")
        self.refused("build .", "invalid git ref", SHOAL)

    def commit(self, name: str, script: str = "") -> None:
        """Adds a commit to the repository NAME.git, which has the file NAME."""
        write(self.dir / f"{name}.git", {name: name})
        git = "git -c user.name=test -c user.email=test@test.invalid -c protocol.file.allow=always"
        must(["sh", "-ec", f"git() {{ command {git} \"$@\"; }}; git init -q\n{script}\ngit add .\n"
                           "git commit -q --allow-empty -m next; git update-server-info"], cwd=self.dir / f"{name}.git")

    def test_a_sha_256_repository_is_a_context_and_sets_the_time(self) -> None:
        write(self.dir / "long.git", {"Dockerfile": "FROM busybox\nARG SOURCE_DATE_EPOCH\n"
                                                    "RUN echo at$SOURCE_DATE_EPOCH >out"})
        must(["git", "init", "-q", "--object-format=sha256"], cwd=self.dir / "long.git")
        self.commit("long", "export GIT_COMMITTER_DATE='1700000000 +0000'")
        self.start([must(["git", "--exec-path"]).strip() + "/git-daemon", "--export-all", "--base-path=.",
                    "--listen=127.0.0.1", "--reuseaddr"])
        url = "git://127.0.0.1/long.git"
        self.until(lambda: call(["git", "ls-remote", url])[0] == 0)
        for client in (DOCKER, SHOAL):
            self.docker(f"build -t built --build-arg SOURCE_DATE_EPOCH=context {url}", client)
            self.assertEqual(self.out(), ["at1700000000"])
            self.assertIn("2023-11-14T22:13:20", self.shoal("image inspect -f {{.Created}} built"))
        self.shoal("build -t built --build-arg SOURCE_DATE_EPOCH=context long.git")
        self.assertEqual(self.out(), ["at"])

    def test_a_git_login_reaches_only_its_server(self) -> None:
        other_url, other = self.serve(Repositories), self.server
        url, own = self.serve(Repositories), self.server
        other.login, other.logins, own.logins = None, set(), set()
        own.login = "Basic " + base64.b64encode(b"me:marker@pass").decode()
        self.commit("near")
        self.commit("far")
        self.commit("app", "git submodule -q add ../near.git near; git submodule -q add ../far.git far\n"
                           "git config -f .gitmodules submodule.near.url ../../near.git/.git\n"
                           f"git config -f .gitmodules submodule.far.url {other_url}/far.git/.git")
        url = url.replace("//", "//me:marker%40pass@")
        self.write(f"FROM busybox\nADD --keep-git-dir {url}/app.git/.git /r\n"
                   f"ADD --keep-git-dir {url}/to/{own.server_port}/near.git/.git /moved\n"
                   f"ADD --keep-git-dir {url}/to/{other.server_port}/far.git/.git /away\n"
                   "RUN grep -h . r/near/near r/far/far moved/near away/far >out && ! grep -r marker r moved away")
        self.assertEqual(self.build("--cache-to type=inline"), ["near", "far"] * 2)
        # After a redirect, git may send an empty user name and password.
        self.assertLessEqual(other.logins, {None, "Basic Og=="})
        shown = self.log + self.docker("history --no-trunc built") + self.shoal("image inspect built")
        self.write(f"FROM busybox\nADD {url}/absent.git /")
        code, log = call([*SHOAL, "build", "."], self.dir)
        self.assertNotEqual(code, 0)
        self.assertNotIn("pass@", shown + log + self.docker("buildx du --verbose") + (HOST_DIR / "log").read_text())

    def test_submodules_are_shallow_where_the_server_allows_it(self) -> None:
        self.commit("lib")
        self.commit("lib")
        self.commit("app", "git submodule -q add ../lib.git lib")
        self.commit("lib")
        self.start(["git", "daemon", "--export-all", "--reuseaddr", "--listen=127.0.0.1", f"--base-path={self.dir}"])
        self.until(lambda: call(["git", "ls-remote", "git://127.0.0.1/app.git"])[0] == 0)
        self.write("FROM busybox\nADD --keep-git-dir git://127.0.0.1/app.git /r\n"
                   "RUN cat r/lib/lib >out && test -s r/.git/modules/lib/shallow")
        self.assertEqual(self.build(), ["lib"])

    def test_ignore_files_apply_when_they_or_the_dockerfile_are_links(self) -> None:
        write(self.dir, {"shared/file": "FROM busybox\nCOPY . /c\nRUN ls c >out", "shared/ignore": "*\n!kept"})
        for number, (linked, ignore) in enumerate([("Dockerfile", "Dockerfile.dockerignore"),
                                                   ("Dockerfile.dockerignore", "Dockerfile.dockerignore"),
                                                   ("Dockerfile", ".dockerignore"), (".dockerignore", ".dockerignore")]):
            context = self.dir / str(number)
            write(context, {"kept": "", "secret": ""})
            for name, source in (("Dockerfile", "file"), (ignore, "ignore")):
                if name == linked:
                    (context / name).symlink_to(f"../shared/{source}")
                else:
                    (context / name).write_text((self.dir / "shared" / source).read_text())
            self.shoal(f"build -t built {number}")
            self.assertEqual(self.out(), ["kept"], (linked, ignore))

    def test_links_in_a_context_do_not_lead_to_files_of_the_host(self) -> None:
        write(self.dir, {"outside": "host", "context/inside": ""})
        (self.dir / "context/absolute").symlink_to(self.dir / "outside")
        (self.dir / "context/relative").symlink_to("../outside")
        (self.dir / "context/up").symlink_to("..")
        for source in ("../outside", "absolute", "relative", "up/outside", self.dir / "outside"):
            for step in (f"COPY {source} /out", f"RUN --mount=source={source},target=/m grep host /m"):
                write(self.dir, {"context/Dockerfile": f"FROM busybox\n{step}"})
                self.refused("build context", "not found", SHOAL)

    def test_contexts_in_one_piece(self) -> None:
        self.write("FROM busybox\nARG A\nCOPY f /\nRUN echo $A $(stat -c %u f) >out", f="")
        archive, url = self.pack("Dockerfile", "f"), self.serve() + "/all.tgz"
        for number, (client, context) in enumerate([(DOCKER, "-"), (DOCKER, url), (SHOAL, "-")]):
            self.docker(f"build -t built --build-arg A={number} {context}", client, stdin=archive)
            self.assertEqual(self.out(), [str(number), "0"])
        self.docker("build -t built -", stdin=b"FROM busybox\nRUN echo alone >out")
        self.assertEqual(self.out(), ["alone"])

    def test_a_dockerfile_in_utf_16(self) -> None:
        (self.dir / "Dockerfile").write_text("FROM busybox\r\nRUN echo grün \\\r\n >out\r\n", "utf-16")
        self.assertEqual(self.build(), ["grün"])

    def test_a_policy_decides(self) -> None:
        policy = 'package docker\ndefault allow := false\nallow if input.local\n' \
                 'allow if input.image.repo == "{}"\ndecision := {{"allow": allow}}'
        self.write("FROM busybox\nRUN echo allowed >out", **{"Dockerfile.rego": policy.format("other")})
        self.refused("build .", "not allowed by policy")
        write(self.dir, {"Dockerfile.rego": policy.format("busybox")})
        self.assertEqual(self.build(client=DOCKER), ["allowed"])


class Clients(Scenario):
    def test_bake_and_compose_build_targets_on_targets(self) -> None:
        targets = {"base": {"context": "base"}, "app": {"contexts": {"base": "target:base"}, "tags": ["baked"]}}
        services = {"base": {"build": "base"},
                    "app": {"image": "composed", "build": {"additional_contexts": {"base": "service:base"}}}}
        self.write("FROM base\nRUN echo $A >>out", **{
            "base/Dockerfile": "FROM busybox\nENV A=inherited\nCOPY out /", "base/out": "copied\n",
            "bake.json": json.dumps({"target": targets}), "compose.yaml": json.dumps({"services": services})})
        self.docker("buildx bake -f bake.json app")
        self.docker("compose -p two build")
        self.assertEqual(self.out("baked") + self.out("composed"), ["copied", "inherited"] * 2)

    def test_outputs(self) -> None:
        self.write("FROM busybox AS one\nRUN mkdir -p o/d && seq 200000 >o/d/f && ln o/d/f o/h && ln -s d/f o/s\n"
                   "FROM scratch\nCOPY --from=one o /")
        for name, client in (("theirs", DOCKER), ("ours", SHOAL)):
            self.docker(f"build -o {name} -o type=tar,dest={name}.tar .", client)
            self.assertTrue((self.dir / name / "s").samefile(self.dir / name / "h"))
            self.assertEqual(len((self.dir / name / "h").read_text().split()), 200000)
            with tarfile.open(self.dir / f"{name}.tar") as archive:
                self.assertEqual(archive.getnames(), ["d", "d/f", "h", "s"])
        self.refused("build --cache-to type=local .", "--cache-to: type=local needs dest", SHOAL)

    def test_a_cache_in_a_directory_survives_a_prune(self) -> None:
        self.write("FROM busybox AS one\nRUN cat /proc/sys/kernel/random/uuid >/out\n"
                   "FROM busybox\nARG A\nRUN echo $A >/a\nCOPY --from=one /out /")
        self.docker("buildx build --cache-to type=local,dest=cache,mode=max -t exported .")
        first = self.out("exported")
        self.docker("rmi exported")
        self.docker("builder prune -af")
        self.docker("buildx build --cache-from type=local,src=cache --build-arg A=2 -t imported .")
        self.assertEqual(self.out("imported"), first)
        self.docker("rmi imported")
        for number, (client, options) in enumerate([
                (SHOAL, "--cache-from type=local,src=none --cache-from type=local,src=cache "
                        "--cache-to type=local,dest=ours,mode=max"),
                (DOCKER, "--cache-from type=local,src=ours")]):
            self.docker("builder prune -af")
            self.assertEqual(self.build(f"{options} --build-arg A=next{number}", client), first)

    def test_a_layout_has_every_platform_and_is_reproducible(self) -> None:
        self.write("FROM --platform=$BUILDPLATFORM busybox AS one\nARG TARGETARCH\nRUN echo $TARGETARCH >/out\n"
                   "FROM scratch\nCOPY --from=one /out /")
        digests = []
        for name, client in (("second", DOCKER), ("first", SHOAL)):
            self.docker("build --no-cache --platform linux/amd64,linux/arm64 --build-arg SOURCE_DATE_EPOCH=1 "
                        f"-o type=oci,dest={name},tar=false,compression=zstd,rewrite-timestamp=true .", client)
            digests.append(json.loads((self.dir / name / "index.json").read_text())["manifests"][0]["digest"])
        self.assertEqual(digests[0], digests[1])
        blobs = self.dir / "first" / "blobs" / "sha256"
        entries = json.loads((blobs / digests[0][7:]).read_text())["manifests"]
        self.assertEqual([entry["platform"]["architecture"] for entry in entries], ["amd64", "arm64"])
        layer = json.loads((blobs / entries[1]["digest"][7:]).read_text())["layers"][0]
        self.assertEqual((blobs / layer["digest"][7:]).read_bytes()[:4], bytes.fromhex("28b52ffd"))

    def test_a_stage_that_is_not_built_fails_no_check(self) -> None:
        self.write("# check=error=true\nFROM scratch AS old\nENV k v\nFROM scratch\nCOPY a /", a="")
        self.shoal("build .")
        self.refused("build --target old .", "LegacyKeyValueFormat", SHOAL)

    def test_env_overrides_arg_only_in_the_old_builder(self) -> None:
        self.write("FROM busybox\nENV v=env\nARG v\nRUN echo $v >out")
        self.assertEqual(self.build("--build-arg v=arg"), ["arg"])
        self.docker("build -t built --build-arg v=arg .", env={"DOCKER_BUILDKIT": "0"})
        self.assertEqual(self.out(), ["env"])

    def test_a_dockerfile_can_set_its_own_time(self) -> None:
        self.write("ARG SOURCE_DATE_EPOCH=1600000000\nFROM busybox\nWORKDIR /etc/new/app")
        self.shoal("build -t built .")
        self.assertIn("2020-09-13", self.docker("inspect -f {{.Created}} built"))
        self.shoal("build -o type=tar,dest=files.tar .")
        with tarfile.open(self.dir / "files.tar") as archive:
            self.assertEqual({archive.getmember(name).mtime for name in ("etc/new", "etc/new/app")}, {1600000000})
        self.shoal("build -o type=image,rewrite-timestamp=true .")

    def test_each_platform_gets_an_output_directory(self) -> None:
        self.write("FROM --platform=$BUILDPLATFORM scratch\nARG TARGETARCH\nCOPY a /$TARGETARCH", a="")
        self.docker("build --platform linux/amd64,linux/arm/v7 -o both -o type=tar,dest=both.tar .")
        expected = ["linux_amd64/amd64", "linux_arm_v7/arm"]
        self.assertEqual(sorted(self.dir.glob("both/*/*")), [self.dir / "both" / name for name in expected])
        with tarfile.open(self.dir / "both.tar") as archive:
            self.assertEqual([entry.name for entry in archive if entry.isfile()], expected)

    def test_a_layout_on_the_client_is_a_base_image(self) -> None:
        self.write("FROM busybox\nENV A=inherited\nRUN echo layout >out")
        self.shoal("build -t app:one -o type=oci,dest=layout,tar=false,compression=gzip,annotation-index.a=b .")
        self.write("FROM base\nRUN echo $A >>out")
        for client in (DOCKER, SHOAL):
            self.shoal("builder prune -af")
            self.assertEqual(self.build("--build-context base=oci-layout://layout:one", client), ["layout", "inherited"])
        self.refused("build --build-context base=oci-layout://layout:two .", "no image tagged two", SHOAL)

    def test_a_built_image_runs_by_digest(self) -> None:
        self.write("FROM busybox\nRUN echo pinned >out")
        self.build()
        pinned, digest = self.docker("inspect -f '{{index .RepoDigests 0}} {{.Descriptor.digest}}' built").split()
        self.assertEqual(pinned, f"built@{digest}")
        self.assertEqual(self.out(pinned), ["pinned"])

    def test_platforms_are_listed_and_removed_one_by_one(self) -> None:
        self.write("FROM scratch\nARG TARGETARCH\nCOPY a /removed-$TARGETARCH", a="")
        left = ["linux/amd64", "linux/arm64", "linux/s390x"]
        self.shoal(f"build --platform {','.join(left)} -t several .")
        self.refused("rmi --platform linux/s390x several", "--force")
        for platform in ("linux/s390x", "linux/amd64", "linux/arm64"):
            self.assertEqual(sorted(re.findall(r"linux/\w+", self.docker("images --tree several"))), left)
            self.assertEqual(self.docker(f"rmi --force --platform {platform} several").count("Deleted"), 1)
            left.remove(platform)
        self.refused("image inspect several", "No such image")

    def test_a_name_cannot_look_like_an_id(self) -> None:
        self.write("FROM busybox")
        self.refused("tag busybox sha256:x", "ambiguous tag")
        self.refused("build -t sha256:x .", "invalid tag", SHOAL)

    def test_images_are_listed_before_and_since_another(self) -> None:
        for name in "abc":
            self.write(f"FROM scratch\nCOPY <<E /f\n{name}\nE")
            self.shoal(f"build --no-cache -t dated:{name} .")
        for filters, tags in (("since=dated:a", "b c"), ("before=dated:c", "a b"), ("since=dated:a -f before=dated:c", "b")):
            found = self.docker("image ls --format {{.Tag}} dated -f " + filters)
            self.assertEqual(sorted(found.split()), tags.split())
        self.refused("image ls -f since=absent", "No such image")

    def test_calls_build_nothing(self) -> None:
        self.write("# app is the server\nFROM busybox as app\n# PORT to listen on\nARG PORT=80\n"
                   "RUN --mount=type=secret,id=k false")
        self.refused("build --check .", "WARNING: FromAsCasing")
        self.assertRegex(self.docker("build --call targets ."), r"app \(default\) +is the server")
        self.assertRegex(self.docker("build --call outline ."), r"PORT +80 +to listen on\s+SECRET +REQUIRED\s+k")

    def test_the_old_builder_and_the_old_client(self) -> None:
        self.write("FROM busybox\nARG A\nCOPY . /c\nRUN echo $A $(ls -A c) | tee out", f="",
                   **{".dockerignore": "Dockerfile\n.*"})
        old = {"DOCKER_BUILDKIT": "0"}
        log = self.docker("build -t built --build-arg A=old .", env=old)
        self.assertRegex(log, r"Step 4/4 : RUN .*\nold f\nSuccessfully built \w{12}\nSuccessfully tagged built:latest")
        self.assertEqual(self.docker("build --build-arg A=old .", env=old).count("Using cache"), 3)
        for image, count in (("built", 3), ("busybox", 0)):
            log = self.docker(f"build --cache-from {image} --build-arg A=old .", env=old)
            self.assertEqual(log.count("Using cache"), count, log)
        self.assertEqual(self.build("--build-arg A=older", OLD_DOCKER), ["older", "f"])
        self.write("FROM busybox\nRUN exit 3")
        self.refused("build .", "returned a non-zero code: 3", env=old)

    def test_the_old_builder_creates_volumes_and_joins_containers(self) -> None:
        old = {"DOCKER_BUILDKIT": "0"}
        self.shoal("run -d --name peer --add-host known:127.0.0.1 busybox httpd -f -h /etc")
        self.addCleanup(self.shoal, "rm -f peer")
        self.write("FROM busybox\nVOLUME /data /etc/passwd\nRUN touch /data/x && wget -qO- known/hostname")
        log = self.docker("build --network container:peer --build-arg typo=1 .", env=old)
        self.assertIn(self.shoal("exec peer hostname"), log)
        self.assertIn("build-args [typo] were not consumed", log)
        self.refused("build --network container:absent .", "No such container: absent", env=old)
        self.write("")
        self.refused("build .", "Error response from daemon: the Dockerfile (Dockerfile) cannot be empty", env=old)


unittest.main()
