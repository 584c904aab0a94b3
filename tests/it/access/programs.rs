//! Real programs run unchanged with the list that `denied --suggest` has made from watching them.

use super::scene::AccessFixture;
use crate::dhcp::server::LoggingProcess;
use crate::dns::start_dnsmasq;
use crate::support::{TestCommand, needs};

const RECORDS: &str = "--listen-address=127.0.0.2 --local=/#/ \
    --srv-host=_http._tcp.deb.test,mirror.cdn.test,8080 --host-record=deb.test,203.0.113.2 \
    --host-record=mirror.cdn.test,edge.cdn.test,203.0.113.1 --cname=pypi.test,npm.test,backend.test,edge.cdn.test \
    --host-record=git.test,api.test,other.test,203.0.113.2";

/// A repository for each program, which static files can serve.
const FILES: &str = "set -e; mkdir -p www/apt www/simple/demo lists/partial
    touch www/apt/Packages; echo '<a href=\"demo-1.0.tar.gz\">demo</a>' >www/simple/demo/index.html
    echo '{\"name\":\"demo\",\"dist-tags\":{\"latest\":\"1.0.0\"},\"versions\":{\"1.0.0\":{\"version\":\"1.0.0\"}}}' >www/demo
    echo \"user root; pid $PWD/nginx.pid; events {} http { access_log off; server { listen 8000;
        location / { proxy_pass http://backend.test:8080; } }
        $(for kind in client_body proxy fastcgi uwsgi scgi; do echo ${kind}_temp_path $PWD/temp\\;; done) }\" >nginx.conf
    git init -q --bare www/demo.git; git -C www/demo.git update-server-info
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key -out cert \
        -addext subjectAltName=DNS:pypi.test,DNS:npm.test,DNS:git.test,DNS:api.test,DNS:other.test 2>/dev/null
    echo 'deb [trusted=yes] http://deb.test/apt ./' >sources
    echo \"Dir::Etc { parts /dev/null; sourceparts /dev/null; sourcelist \\\"$PWD/sources\\\"; };
        Dir::State::lists \\\"$PWD/lists\\\"; Dir::Cache \\\"$PWD\\\"; APT::Sandbox::User root;\" >apt.conf
    printf 'nameserver 10.1.0.1\\nsearch corp.test\\n' >box.conf
    echo nameserver 127.0.0.2 >resolv.conf; mount --bind resolv.conf /etc/resolv.conf";

const SERVER: &str = "import http.server as http, os, ssl, threading
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER); tls.load_cert_chain('cert', 'key'); os.chdir('www')
plain, secure = (http.ThreadingHTTPServer(('', port), http.SimpleHTTPRequestHandler) for port in (8080, 443))
secure.socket = tls.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=plain.serve_forever).start()
print('serving', file=__import__('sys').stderr, flush=True); secure.serve_forever()";

const PROGRAMS: &str = "APT_CONFIG=apt.conf apt-get update --error-on=any
    /usr/bin/python3 -m pip --isolated index versions demo --cert cert --index-url https://pypi.test/simple
    GIT_SSL_CAINFO=cert git ls-remote https://git.test/demo.git
    PATH=/usr/local/bin:$PATH npm view demo version --registry https://npm.test --cafile cert \
        --cache $(mktemp -d -p .) --no-update-notifier
    curl -fsS --cacert cert https://api.test/
    ip link set lo up; nginx -e stderr -c $PWD/nginx.conf; trap 'kill $(cat nginx.pid)' EXIT
    curl -fsS http://127.0.0.1:8000/demo";

#[test]
fn apt_pip_npm_git_curl_and_nginx_run_with_the_suggested_list() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    let directory = scene.host.directory().to_owned();
    scene.host.sh(&format!("cd {}; {FILES}", directory.display()));
    let _names = start_dnsmasq(&scene.host, RECORDS);
    let far = scene.container("world");
    let server = LoggingProcess::start(
        TestCommand::new(far.namespaces(), "/usr/bin/python3", ["-c", SERVER])
            .current_dir(&directory),
    );
    server.wait_for_line("serving");
    scene.add_network("shop", &["--out", "watch"]);
    scene.attach("box", "shop", &[]);
    let agent =
        LoggingProcess::start(scene.host.command("agent").env("NETPIPE_LOG", "netpipe=info"));
    // One line for each gateway.
    (0..2).for_each(|_| drop(agent.wait_for_line("DNS is answered")));
    let run = |scene: &AccessFixture, name: &str, lines: &str| {
        let lines = format!("mount --bind box.conf /etc/resolv.conf\n{lines}");
        let words =
            ["--mount", "env", "-i", "PATH=/usr/bin:/usr/sbin:/usr/local/bin", "sh", "-ec", &lines];
        TestCommand::new(scene.container(name).namespaces(), "unshare", words)
            .current_dir(&directory)
            .run()
    };
    run(&scene, "box", PROGRAMS).status(0);

    // The job has ended, and another container runs it again.
    scene.host.netpipe("detach netns:box").status(0);
    let suggested = scene.host.netpipe("denied --suggest --json").json();
    let list = suggested["suggestions"][0]["out"].as_str().unwrap();
    assert!(list.contains("deb.test:8080") && !list.contains("corp"), "{list}");
    scene.attach("next", "shop", &["--out", list]);
    run(&scene, "next", PROGRAMS).status(0);
    run(&scene, "next", "curl --cacert cert https://other.test/").status(6);
}
