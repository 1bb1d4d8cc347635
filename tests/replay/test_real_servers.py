"""One flood passes through real servers, which all log it. No log may give another verdict than the others."""

import asyncio
import shutil
import sys
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path

import pytest

from ezthrottle_provider.replay.log_formats import NGINX_TIMING_FIELDS
from ezthrottle_provider.replay.log_reader import ReadOptions, read_logs
from ezthrottle_provider.replay.report import Deployment, build_report
from testsupport.helpers import nginx_user, unused_port
from testsupport.replay.services import CONNECTIONS, flood, running

pytestmark = [pytest.mark.extended, pytest.mark.timed]

ADDRESSES = {name: f"127.0.0.{number}" for number, name in enumerate(("scraper", "anna", "ben", "cleo", "dora"), 2)}
COMBINED = '$remote_addr - - [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent"'
APACHE = r"%h %l %u %t \"%r\" %>s %b \"%{Referer}i\" \"%{User-Agent}i\" \"%{X-Forwarded-For}i\" %D"
GUNICORN = '%(h)s %(l)s %(u)s %(t)s "%(r)s" %(s)s "%({x-forwarded-for}i)s" %(D)s'
NGINX = """
daemon off; master_process off; pid FOLDER/nginx.pid; events { worker_connections 1000; }
http {
  client_body_temp_path FOLDER; proxy_temp_path FOLDER; fastcgi_temp_path FOLDER; uwsgi_temp_path FOLDER;
  scgi_temp_path FOLDER; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header Host $host;
  log_format combined_timed 'COMBINEDTIMING'; log_format main 'COMBINED "$http_x_forwarded_for"TIMING';
  server { listen 127.0.0.1:FRONT; location / { proxy_pass http://127.0.0.1:SECOND; }
           access_log FOLDER/nginx.log combined_timed; }
  server { listen 127.0.0.1:SECOND; location / { proxy_pass http://127.0.0.1:NEXT; }
           access_log FOLDER/nginx-behind.log main; access_log FOLDER/nginx-behind-blind.log combined_timed; }
}""".replace("COMBINED", COMBINED).replace("TIMING", NGINX_TIMING_FIELDS)
HTTPD = """
ServerName localhost\nListen 127.0.0.1:PORT\nPidFile FOLDER/apache.pid\nErrorLog FOLDER/apache.errors
MODULES
ServerLimit 1\nThreadLimit 250\nThreadsPerChild 250\nMaxRequestWorkers 250\nMaxSpareThreads 500
ProxyPass / http://127.0.0.1:NEXT/ disablereuse=on
CustomLog FOLDER/apache.log "FORMAT %{end:usec}t"\nCustomLog FOLDER/apache-seconds.log "FORMAT"
""".replace("FORMAT", APACHE)
CADDY = """{\nadmin off\n}
http://:PORT {\nbind 127.0.0.1\nlog {\noutput file FOLDER/caddy.log\n}
reverse_proxy 127.0.0.1:NEXT {\ntrusted_proxies 127.0.0.1\n}\n}"""
PREFIXES = ("2026-12-26T20:15:28.123456789Z ", "web-1  | ", "Dec  6 20:15:28 host web[812]: ", "api.example:443 ")
FORMATS = {"apache-seconds": APACHE.replace("\\", ""), "gunicorn": GUNICORN}  # the others are recognised
CANNOT_TELL = {"nginx-behind-blind": "one caller", "apache-seconds": "whole seconds", "gunicorn": "wait for a worker"}


def log_a_flood(folder, programs):
    """Send a flood through nginx, a second nginx, Apache and Caddy to gunicorn."""
    front, second, apache, caddy, app = (unused_port() for _ in range(5))

    def config(name, text, **words):
        for word, value in {"FOLDER": folder, **words}.items():
            text = text.replace(word, str(value))
        (folder / name).write_text(text)
        return str(folder / name)

    modules = "\n".join(
        f"LoadModule {name}_module {Path(programs['apache2']).resolve().parents[1]}/lib/apache2/modules/mod_{name}.so"
        for name in ("mpm_event", "authz_core", "proxy", "proxy_http")
    )
    nginx = ["nginx", "-e", "stderr", "-g", nginx_user(folder)]
    gunicorn = (
        f"-m gunicorn --threads {CONNECTIONS} --bind 127.0.0.1:{app} testsupport.replay.services:threads()".split()
    )
    commands = {
        app: [sys.executable, *gunicorn, f"--access-logfile={folder}/gunicorn.log", f"--access-logformat={GUNICORN}"],
        caddy: ["caddy", "run", "--config", config("Caddyfile", CADDY, PORT=caddy, NEXT=app)],
        apache: ["apache2", "-DFOREGROUND", "-f", config("httpd", HTTPD, PORT=apache, NEXT=caddy, MODULES=modules)],
        front: [*nginx, "-c", config("nginx", NGINX, FRONT=front, SECOND=second, NEXT=apache)],
    }
    with ExitStack() as stack:
        for port, command in commands.items():
            stack.enter_context(
                running(command, port, HOME=str(folder), XDG_CONFIG_HOME=str(folder), XDG_DATA_HOME=str(folder))
            )
        asyncio.run(flood(f"http://127.0.0.1:{front}/orders", 160, ADDRESSES))


def test_all_logs_of_one_flood_agree_or_say_why_they_are_inconclusive(tmp_path):
    programs = {name: shutil.which(name) for name in ("nginx", "apache2", "caddy")}
    if missing := [name for name, path in programs.items() if path is None]:
        pytest.skip(f"not on PATH: {', '.join(missing)}")
    log_a_flood(tmp_path, programs)
    reports = {}
    for path, prefix in zip(sorted(tmp_path.glob("*.log")), cycle(PREFIXES)):
        lines = path.read_text().splitlines(keepends=True)
        options = ReadOptions(format=FORMATS.get(path.stem, ""))
        log = read_logs([path], options)
        path.write_text("".join(prefix + line for line in lines))
        assert log == read_logs([path], options)
        reports[path.stem] = build_report(log, Deployment())
        print(f"{path.stem:20} {reports[path.stem].sentence}")
    for name, reason in CANNOT_TELL.items():
        assert reason in reports.pop(name).sentence
    assert {name: [ADDRESSES["scraper"]] for name in ("apache", "caddy", "nginx", "nginx-behind")} == {
        name: report.culprits for name, report in reports.items()
    }
    predicted_s = [report.others.fair.p95_s for report in reports.values()]
    assert max(predicted_s) <= 1.3 * min(predicted_s)
