//! Drives headless Chromium through its DevTools pipe.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use bb_testkit::{clock, tie_to_parent};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::is_root;

/// The browser resolves no name, so it can reach only loopback addresses.
const FLAGS: [&str; 10] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// A browser with one tab.
pub struct Browser {
    child: Child,
    commands: ChildStdin,
    replies: BufReader<ChildStdout>,
    session: Value,
    last_id: u64,
    /// The addresses that the page has requested.
    pub requests: Vec<String>,
    /// Uncaught exceptions of the page.
    pub exceptions: Vec<Value>,
    _profile: TempDir,
}

impl Browser {
    pub fn open(url: &str) -> Self {
        let profile = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        // Chromium reads its commands from descriptor 3, and replies on descriptor 4.
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#, "sh"]);
        command.args(FLAGS).args(is_root().then_some("--no-sandbox"));
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = tie_to_parent(&mut command).spawn().expect("starts");
        let mut browser = Self {
            commands: child.stdin.take().expect("a pipe"),
            replies: BufReader::new(child.stdout.take().expect("a pipe")),
            child,
            session: Value::Null,
            last_id: 0,
            requests: Vec::new(),
            exceptions: Vec::new(),
            _profile: profile,
        };
        let target = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        browser.session = browser.call("Target.attachToTarget", &attach)["sessionId"].take();
        browser.call("Network.enable", &json!({}));
        browser.call("Runtime.enable", &json!({}));
        browser.resize(1200, 720);
        browser.call("Page.navigate", &json!({ "url": url }));
        browser
    }

    pub fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &size);
    }

    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method, "params": parameters });
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }
        self.commands.write_all(format!("{command}\0").as_bytes()).expect("Chromium runs");
        loop {
            let mut bytes = Vec::new();
            self.replies.read_until(0, &mut bytes).expect("reads");
            assert_eq!(bytes.pop(), Some(0), "Chromium has exited");
            let mut message: Value = serde_json::from_slice(&bytes).expect("JSON");
            match message["method"].as_str() {
                Some("Runtime.exceptionThrown") => self.exceptions.push(message),
                Some("Network.requestWillBeSent") => {
                    let url = message["params"]["request"]["url"].as_str().expect("a URL");
                    self.requests.push(url.to_owned());
                }
                _ if message["id"] == self.last_id => return message["result"].take(),
                _ => {}
            }
        }
    }

    /// The value of a JavaScript expression. It is null if the expression throws.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let parameters = json!({ "expression": expression, "returnByValue": true });
        self.call("Runtime.evaluate", &parameters)["result"]["value"].take()
    }

    /// Waits until `condition` is true, and calls `meanwhile` between the checks.
    #[track_caller]
    pub fn wait_while(&mut self, condition: &str, mut meanwhile: impl FnMut()) {
        let met = clock::wait(condition, 60, || {
            meanwhile();
            clock::pause(100);
            Ok(self.evaluate(condition) == true)
        });
        assert!(met.is_ok(), "{met:?}: {}", self.evaluate("document.body.innerText"));
    }

    /// Saves a PNG file in the directory `BB_SCREENSHOTS`, if that is set.
    pub fn screenshot(&mut self, name: &str) {
        let Some(directory) = std::env::var_os("BB_SCREENSHOTS") else { return };
        let shot = self.call("Page.captureScreenshot", &json!({ "captureBeyondViewport": true }));
        let file = std::fs::File::create(Path::new(&directory).join(name)).expect("creates");
        let mut decoder = Command::new("base64");
        let mut decoder =
            decoder.arg("-d").stdin(Stdio::piped()).stdout(file).spawn().expect("starts");
        let text = shot["data"].as_str().expect("an image");
        decoder.stdin.take().expect("a pipe").write_all(text.as_bytes()).expect("writes");
        assert!(decoder.wait().expect("exits").success());
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.commands.write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        let _ =
            clock::wait("Chromium's exit", 10, || Ok(!matches!(self.child.try_wait(), Ok(None))));
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
