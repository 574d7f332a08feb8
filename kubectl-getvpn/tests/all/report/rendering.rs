//! Opens the report in Chromium, and its graph in Graphviz. Pictures go to `target/tmp`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};

use super::*;

const MARKUP: &str = r#"<img src=x>"];\N&lt;`*a*`"#;

/// A headless Chromium with one page, controlled over the DevTools protocol.
struct Browser {
    process: Child,
    output: BufReader<ChildStdout>,
    session: Option<Value>,
    events: Vec<Value>,
    _profile: tempfile::TempDir,
}

impl Browser {
    fn start() -> Self {
        let profile = tempfile::tempdir().expect("a directory");
        let script = "exec chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --window-size=1200,2400 --no-proxy-server \
            --host-resolver-rules='MAP * ~NOTFOUND' --user-data-dir=\"$0\" --remote-debugging-pipe 3<&0 4>&1 >/dev/null 2>&1";
        let mut process = Command::new("sh")
            .args(["-c", script])
            .arg(profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("sh");
        let output = BufReader::new(process.stdout.take().expect("a pipe"));
        let mut browser =
            Self { process, output, session: None, events: Vec::new(), _profile: profile };
        let target = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        browser.session = Some(
            browser.call(
                "Target.attachToTarget",
                &json!({ "targetId": target["targetId"], "flatten": true }),
            )["sessionId"]
                .take(),
        );
        for domain in ["Network", "Log", "Runtime"] {
            browser.call(&format!("{domain}.enable"), &json!({}));
        }
        browser
    }

    fn call(&mut self, method: &str, params: &Value) -> Value {
        let mut request = json!({ "id": 1, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        write!(self.process.stdin.as_ref().expect("a pipe"), "{request}\0").expect("Chromium runs");
        for message in (&mut self.output).split(0) {
            let mut message: Value = serde_json::from_slice(&message.expect("read")).expect("JSON");
            assert!(message["error"].is_null(), "{message}");
            if message["id"] == 1 {
                return message["result"].take();
            }
            self.events.push(message);
        }
        panic!("Chromium has exited");
    }

    fn evaluate(&mut self, expression: &str) -> Value {
        self.call(
            "Runtime.evaluate",
            &json!({ "expression": expression, "returnByValue": true, "awaitPromise": true }),
        )["result"]["value"]
            .take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This closes the pipe, which ends Chromium.
        drop(self.process.wait());
    }
}

/// Serves `namespaces` times `workloads` workloads. One more has markup in its name.
fn serve_workloads(namespaces: u64, workloads: u64) -> ApiServer {
    let members = (0..namespaces).map(|space| {
        let call = |from, space, to, treatment| {
            edge(
                &format!("service-{from}"),
                "Outbound",
                &format!("team-{space}/service-{to}"),
                treatment,
                77_777 * (1 + space + to),
            )
        };
        let mut edges: Vec<_> =
            (0..workloads).map(|it| call(it / 3, space, it, "Encrypted")).collect();
        edges.push(call(1, space / 4, 0, "Encrypted"));
        if space == 0 {
            edges.extend([
                edge("service-0", "Inbound", &format!("tools/{MARKUP}"), "Outsider", 4000),
                call(0, 0, 1, "Exception"),
                call(2, 0, 1, "NetworkPolicy"),
            ]);
        }
        member(&format!("team-{space}"), &edges)
    });
    serve(members.collect())
}

#[test]
#[ignore = "needs Chromium"]
fn report_loads_nothing_keeps_names_as_text_and_stays_readable() {
    let mut browser = Browser::start();
    for (namespaces, workloads) in [(1, 4), (20, 10), (1, 200)] {
        let path = format!("{}/report-{namespaces}x{workloads}.html", env!("CARGO_TARGET_TMPDIR"));
        let (code, _, errors) =
            run(&serve_workloads(namespaces, workloads), &["report", "-o", &path]);
        assert_eq!(code, 0, "{errors}");
        browser.events.clear();
        browser.call("Page.navigate", &json!({ "url": format!("file://{path}") }));
        browser.evaluate("new Promise(done => document.readyState == 'complete' ? done() : onload = () => done())");
        for (method, extension) in [("Page.captureScreenshot", "png"), ("Page.printToPDF", "pdf")] {
            let bytes = BASE64_STANDARD
                .decode(browser.call(method, &json!({}))["data"].as_str().expect("data"));
            std::fs::write(format!("{path}.{extension}"), bytes.expect("base64")).expect("written");
        }
        let found = browser.evaluate(&format!(
            "{{ const all = selector => [...document.querySelectorAll(selector)];
            const boxes = all('g > rect').map(it => it.getBoundingClientRect());
            const overlap = (a, b) => a != b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
            ({{ names: ['td', 'text'].map(tag => all(tag).some(it => it.textContent.endsWith({}))),
               injected: all('img, script').length,
               overlapping: boxes.filter(a => boxes.some(b => overlap(a, b))).length,
               tiny: all('text').filter(it => it.getScreenCTM().a < 0.8).length,
               scrolls: document.documentElement.scrollWidth > innerWidth }}) }}",
            json!(MARKUP)
        ));
        assert_eq!(
            found,
            json!({ "names": [true, true], "injected": 0, "overlapping": 0, "tiny": 0, "scrolls": false }),
            "{path}"
        );
        let counts = ["Network.requestWillBeSent", "Log.entryAdded", "Runtime.exceptionThrown"]
            .map(|method| browser.events.iter().filter(|it| it["method"] == method).count());
        assert_eq!(counts, [1, 0, 0], "{:?}", browser.events);
    }
}

#[test]
#[ignore = "needs Graphviz"]
fn names_stay_text_in_dot() {
    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/edges.dot");
    std::fs::write(path, run(&serve_workloads(1, 4), &["edges", "-odot"]).1).expect("written");
    let graph: Value = serde_json::from_slice(
        &Command::new("dot").args(["-Tjson", path]).output().expect("dot").stdout,
    )
    .expect("JSON");
    assert_eq!(graph["objects"][4]["_ldraw_"][2]["text"], format!("tools/{MARKUP}"));
}

#[test]
fn names_stay_text_in_mermaid() {
    let output = run(&serve_workloads(1, 4), &["edges", "-omermaid"]).1;
    std::fs::write(concat!(env!("CARGO_TARGET_TMPDIR"), "/edges.mmd"), &output).expect("written");
    assert!(
        output
            .contains("\"tools/#60;img src#61;x#62;#34;#93;#59;#92;N#38;lt#59;#96;#42;a#42;#96;\""),
        "{output}"
    );
}
