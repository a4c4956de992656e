//! A browser without a window, driven by WebDriver (W3C): JSON over HTTP, which the harness speaks
//! already.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use causeway_testkit::harness::{TEST_TIMEOUT, free_port, http, wait};
use serde_json::{Value, json};

/// What chromedriver calls an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A name with a dot that the browser takes for this machine, without calling its origin secure.
pub const PROXY_HOST: &str = "ui.example.test";
/// A second one.
pub const UNNAMED_HOST: &str = "other.example.test";

/// The name of a browser's driver, and the capabilities that start it. `BROWSER=firefox` chooses
/// Firefox, for the tests that need none of Chrome's developer tools.
fn choice() -> (&'static str, Value) {
    if std::env::var("BROWSER").is_ok_and(|name| name == "firefox") {
        let prefs = json!({"network.dns.localDomains": format!("{PROXY_HOST},{UNNAMED_HOST}"), "network.proxy.type": 0});
        let options = json!({"args": ["-headless", "-width=1280", "-height=800"], "prefs": prefs});
        return (
            "geckodriver",
            json!({"browserName": "firefox", "moz:firefoxOptions": options}),
        );
    }
    let args = [
        "--headless=new",
        "--disable-gpu",
        "--window-size=1280,800",
        // Root has no sandbox to put it in, and containers little shared memory.
        "--no-sandbox",
        "--disable-dev-shm-usage",
        "--no-proxy-server",
        "--host-resolver-rules=MAP *.example.test 127.0.0.1",
        // Parts of the browser that no page uses.
        "--disable-component-extensions-with-background-pages",
        "--disable-component-update",
        "--disable-features=MediaRouter,OptimizationHints,Translate,WebUIOmniboxPopup,WebUIOmniboxAimPopup",
    ];
    let capabilities = json!({"browserName": "chrome", "goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "ALL"}});
    ("chromedriver", capabilities)
}

pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
}

impl Browser {
    pub fn start() -> Self {
        let port = free_port();
        let (program, mut capabilities) = choice();
        let driver = Command::new(program)
            .arg(format!("--port={port}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let driver =
            driver.expect("this test needs a browser: apt-get install chromium chromium-driver");
        let mut browser = Self {
            driver,
            port,
            session: String::new(),
        };
        capabilities["timeouts"] =
            json!({"script": TEST_TIMEOUT.as_millis(), "pageLoad": TEST_TIMEOUT.as_millis()});
        let capabilities = json!({"capabilities": {"alwaysMatch": capabilities}});
        wait("the driver to listen", TEST_TIMEOUT, || {
            TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())
        });
        let session = wait("a session of the browser", TEST_TIMEOUT, || {
            browser.request("POST", "/session", &capabilities)
        });
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let path = format!("{}{path}", self.session);
        let body = if method == "GET" {
            String::new()
        } else {
            body.to_string()
        };
        // Firefox's driver wants its port in `Host`.
        let host = format!("127.0.0.1:{}", self.port);
        let headers = [("Host", host.as_str())];
        let answer = http::request_with(self.port, method, &path, &headers, body.as_bytes());
        let value: Value =
            serde_json::from_slice(&answer.body).map_err(|e| format!("{e}: {}", answer.text()))?;
        if answer.code == 200 {
            Ok(value["value"].clone())
        } else {
            Err(value["value"]["message"].to_string())
        }
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        self.request(method, path, body)
            .unwrap_or_else(|e| panic!("{method} {path}: {e}"))
    }

    pub fn go(&self, address: &str) {
        self.call("POST", "/url", &json!({"url": address}));
    }

    /// Opens a page of the interface by a link, so that the tab keeps what it has read.
    pub fn follow(&self, path: &str) {
        self.see("document.querySelector('.who')");
        self.run(&format!(
            "const link = document.createElement('a'); link.href = '/ui/{path}'; document.body.append(link); link.click(); link.remove(); \
             return new Promise(requestAnimationFrame)"
        ));
    }

    /// Runs a script that makes the page ask a question, and answers it.
    pub fn answer_question(&self, script: &str, agrees: bool) {
        self.run(&format!(
            "window.isAsked = false; window.confirm = () => {{ window.isAsked = true; return {agrees}; }}; {script}"
        ));
        self.see("window.isAsked");
    }

    /// Clicks with the pointer, which a browser demands before a page may use the clipboard.
    pub fn click_by_hand(&self, selector: &str) {
        self.call(
            "POST",
            &format!("{}/click", self.element(selector)),
            &json!({}),
        );
    }

    /// Presses Ctrl+V.
    pub fn paste(&self) {
        let steps = [
            ("keyDown", '\u{e009}'),
            ("keyDown", 'v'),
            ("keyUp", 'v'),
            ("keyUp", '\u{e009}'),
        ];
        let actions = steps.map(|(kind, key)| json!({"type": kind, "value": key}));
        let keyboard = json!({"type": "key", "id": "keyboard", "actions": actions});
        self.call("POST", "/actions", &json!({"actions": [keyboard]}));
    }

    /// What a function's body returns; a promise is waited for.
    pub fn run(&self, script: &str) -> Value {
        self.call(
            "POST",
            "/execute/sync",
            &json!({"script": script, "args": []}),
        )
    }

    /// Waits until an expression is true, and says what the page showed if it never is.
    pub fn see(&self, expression: &str) {
        wait(expression, TEST_TIMEOUT, || {
            match self.run(&format!(
                "return !!({expression}) || document.body.innerText"
            )) {
                Value::Bool(true) => Ok(()),
                text => Err(text.as_str().unwrap_or_default().to_owned()),
            }
        });
    }

    /// Waits until the page shows a text.
    pub fn read(&self, text: &str) {
        self.see(&format!(
            "document.body.innerText.includes({})",
            json!(text)
        ));
    }

    /// Waits until an expression gives an element, and clicks it before the page can change again.
    pub fn click(&self, element: &str) {
        self.see(&format!(
            "(found => found && (found.click(), true))({element})"
        ));
    }

    /// Waits for a button or link of this name that can be pressed, and presses it.
    pub fn press(&self, name: &str) {
        let found = format!(
            "[...document.querySelectorAll('button, a, summary')].find(e => !e.disabled && !e.ariaDisabled && e.innerText?.trim() === {})",
            json!(name)
        );
        self.click(&found);
    }

    /// Types as a hand does, wherever the focus is; keys without a character are those of
    /// WebDriver.
    pub fn keys(&self, text: &str) {
        let down = |c: char| {
            [
                json!({"type": "keyDown", "value": c}),
                json!({"type": "keyUp", "value": c}),
            ]
        };
        let actions: Vec<Value> = text.chars().flat_map(down).collect();
        self.call(
            "POST",
            "/actions",
            &json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]}),
        );
    }

    fn element(&self, selector: &str) -> String {
        self.see(&format!("document.querySelector({})", json!(selector)));
        let found = self.call(
            "POST",
            "/element",
            &json!({"using": "css selector", "value": selector}),
        );
        format!("/element/{}", found[ELEMENT].as_str().unwrap())
    }

    /// Writes into a field in the place of what it holds.
    pub fn write(&self, selector: &str, text: &str) {
        let element = self.element(selector);
        self.call("POST", &format!("{element}/clear"), &json!({}));
        self.call("POST", &format!("{element}/value"), &json!({"text": text}));
    }

    /// Chooses a file in a field for one.
    pub fn choose(&self, selector: &str, file: &Path) {
        let element = self.element(selector);
        self.call("POST", &format!("{element}/value"), &json!({"text": file}));
    }

    /// Another tab, which the next calls are for.
    pub fn tab(&self) -> String {
        let tab = self.call("POST", "/window/new", &json!({"type": "tab"}))["handle"]
            .as_str()
            .unwrap()
            .to_owned();
        self.switch(&tab);
        tab
    }

    pub fn switch(&self, tab: &str) {
        self.call("POST", "/window", &json!({"handle": tab}));
    }

    pub fn close(&self) {
        self.call("DELETE", "/window", &json!({}));
    }

    pub fn this_tab(&self) -> String {
        self.call("GET", "/window", &json!({}))
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// The system's theme.
    pub fn theme(&self, theme: &str) {
        let features = json!([{"name": "prefers-color-scheme", "value": theme}]);
        self.devtools("Emulation.setEmulatedMedia", &json!({"features": features}));
    }

    /// Width of the window in pixels, as that of a phone; `None`: as it was.
    pub fn width(&self, width: Option<u32>) {
        match width {
            Some(width) => {
                let metrics =
                    json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
                self.devtools("Emulation.setDeviceMetricsOverride", &metrics)
            }
            None => self.devtools("Emulation.clearDeviceMetricsOverride", &json!({})),
        };
    }

    /// A command of Chrome's developer tools.
    pub fn devtools(&self, command: &str, params: &Value) -> Value {
        self.call(
            "POST",
            "/goog/cdp/execute",
            &json!({"cmd": command, "params": params}),
        )
    }

    /// Saves the page as a narrow and a wide image, if `SCREENSHOTS` names a directory.
    pub fn screenshot(&self, name: &str) {
        let Some(directory) = std::env::var_os("SCREENSHOTS") else {
            return;
        };
        for (suffix, width) in [("-narrow", Some(390)), ("", None)] {
            self.width(width);
            self.run("return new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))");
            let image = self.devtools("Page.captureScreenshot", &json!({}));
            let bytes = STANDARD.decode(image["data"].as_str().unwrap()).unwrap();
            std::fs::write(
                Path::new(&directory).join(format!("{name}{suffix}.png")),
                bytes,
            )
            .unwrap();
        }
    }

    /// What the browser complained of since the last look.
    pub fn complaints(&self) -> Vec<String> {
        let log = self.call("POST", "/se/log", &json!({"type": "browser"}));
        log.as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["message"].as_str().unwrap_or_default().to_owned())
            .collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.request("DELETE", "", &json!({}));
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
