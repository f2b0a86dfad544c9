//! Somebody with a real browser: Chromium, driven by WebDriver. It is in the lab's `lan`, from which nothing else can be reached.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpStream},
    process::{Child, Stdio},
};

use pollux_lab::Host;
use serde_json::{Value, json};

use crate::{
    World,
    waiting::{SETTLE, until},
};

const DRIVER_PORT: u16 = 9515;
/// The signs in the stories that need Shift. A guest gets keys, not letters.
const SHIFTED: &str = "$_";
/// WebDriver's names for keys, and for a reference to an element.
pub const ENTER: &str = "\u{e007}";
/// See [`ENTER`].
pub const TAB: &str = "\u{e004}";
const SHIFT: &str = "\u{e008}";
const MODIFIERS: [(&str, &str); 2] = [("ctrl", "\u{e009}"), ("alt", "\u{e00a}")];
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// See the module's text. Its methods panic if the page does not come to be as they expect. Chromium ends with the lab.
#[derive(Debug)]
pub struct Browser {
    lan: Host,
    session: String,
    url: String,
    /// The key that `pollux lab web` has printed.
    pub key: String,
    children: [Child; 2],
}

impl World {
    /// Opens the page of the last node, as `pollux lab web` offers it.
    ///
    /// # Panics
    /// If the browser does not start.
    #[must_use]
    pub fn browser(&self) -> Browser {
        let (lan, first) = (self.host("lan"), self.host("n1"));
        let dir = first.dir().expect("a node has a directory, which goes with the lab");
        let web = lan
            .command(&["pollux", "lab", "web", "-o", "json", "--name", self.lab().name().as_str()])
            .stdout(Stdio::piped())
            .spawn();
        let mut web = web.expect("pollux starts");
        let printed =
            serde_json::Deserializer::from_reader(web.stdout.as_mut().expect("it is piped")).into_iter().next();
        let entrance: Value = printed.expect("`lab web` prints the way in").expect("as JSON");
        let mut driver = lan.command(&["chromedriver", &format!("--port={DRIVER_PORT}")]);
        let driver = driver.env("HOME", dir).env("TMPDIR", dir).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let [url, key] = ["url", "key"].map(|name| entrance[name].as_str().expect("it is text").to_owned());
        let mut browser =
            Browser { lan, session: String::new(), url, key, children: [web, driver.expect("chromedriver starts")] };

        // A lab needs root, and as root Chromium has no sandbox.
        let words = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--window-size=1280,1000",
        ];
        let wish = json!({ "acceptInsecureCerts": true, "goog:loggingPrefs": { "browser": "SEVERE" }, "goog:chromeOptions": { "args": words } });
        until("chromedriver to listen", SETTLE, || browser.ask("GET", "/status", &json!({})));
        let session = browser.must("/session", &json!({ "capabilities": { "alwaysMatch": wish } }));
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("a session has an id"));
        browser.goes_to("/");
        browser
    }
}

impl Browser {
    fn ask(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let exchange = || -> std::io::Result<Value> {
            let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, DRIVER_PORT))?;
            stream.set_read_timeout(Some(SETTLE))?;
            let (session, body) = (&self.session, body.to_string());
            let head =
                format!("{method} {session}{path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}", body.len());
            stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
            let mut answer = BufReader::new(stream);
            answer.by_ref().lines().map_while(Result::ok).find(String::is_empty);
            Ok(serde_json::Deserializer::from_reader(answer).into_iter().next().transpose()?.unwrap_or_default())
        };
        let answer = self.lan.within(exchange).map_err(|error| error.to_string())?;
        let value = answer.map_err(|error| error.to_string())?["value"].take();
        if value.get("error").is_some() { Err(value["message"].to_string()) } else { Ok(value) }
    }

    #[track_caller]
    fn must(&self, path: &str, body: &Value) -> Value {
        self.ask("POST", path, body).unwrap_or_else(|why| panic!("{path}: {why}"))
    }

    /// Opens a page.
    #[track_caller]
    pub fn goes_to(&self, path: &str) {
        self.must("/url", &json!({ "url": format!("{}{path}", self.url) }));
    }

    /// Signs in with its key.
    #[track_caller]
    pub fn signs_in(&self) {
        self.fills("Your key", &format!("{}{ENTER}", self.key));
        self.sees("Sign out");
    }

    /// The value of a JavaScript expression in the page.
    #[track_caller]
    #[must_use]
    pub fn value_of(&self, expression: &str) -> Value {
        self.must("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Waits until an expression is true; a failure shows the page's text.
    #[track_caller]
    pub fn waits_for(&self, expression: &str) {
        let script = json!({ "script": format!("return ({expression}) ? true : document.body.innerText"), "args": [] });
        until(expression, SETTLE, || {
            self.ask("POST", "/execute/sync", &script)?.as_str().map_or(Ok(()), |text| Err(text.into()))
        });
    }

    /// Waits until the page shows a text.
    #[track_caller]
    pub fn sees(&self, text: &str) {
        self.waits_for(&format!("document.body.innerText.includes({})", json!(text)));
    }

    /// Does something with an element, as soon as that is there and can be used. An open dialog hides the rest.
    #[track_caller]
    fn uses(&self, xpath: &str, deed: &str, body: &Value) {
        let find = json!({ "using": "xpath", "value": format!("(//dialog | //body[not(dialog)]){xpath}") });
        until(xpath, SETTLE, || {
            let found = self.ask("POST", "/element", &find)?;
            self.ask("POST", &format!("/element/{}/{deed}", found[ELEMENT].as_str().unwrap_or_default()), body)
        });
    }

    /// Clicks the element at a path.
    #[track_caller]
    pub fn clicks(&self, xpath: &str) {
        self.uses(xpath, "click", &json!({}));
    }

    /// Presses the first button with this label.
    #[track_caller]
    pub fn presses(&self, label: &str) {
        self.clicks(&format!("//button[.='{label}'][not(@disabled)]"));
    }

    /// Gives a value to the field whose label begins so: a text, the path of a file, the beginning of a choice, or `yes` for a box.
    #[track_caller]
    pub fn fills(&self, label: &str, value: &str) {
        let field = format!("//label[starts-with(., '{label}')]");
        let chosen = format!("({field}//option[starts-with(., '{value}')] | {field}/input[@type='checkbox'])");
        if self.ask("POST", "/element", &json!({ "using": "xpath", "value": chosen })).is_ok() {
            return self.clicks(&format!("{field}//*[self::option[starts-with(., '{value}')] or self::input]"));
        }
        self.uses(&format!("{field}/input"), "clear", &json!({}));
        self.uses(&format!("{field}/input"), "value", &json!({ "text": value }));
    }

    /// Presses one key after the other, wherever the focus is, while those that `held` names are down.
    #[track_caller]
    pub fn types_with(&self, held: &[&str], text: &str) {
        let held = || MODIFIERS.iter().filter(|(name, _)| held.contains(name)).map(|(_, key)| (*key).to_owned());
        let event = |kind: &str, key: String| json!({ "type": kind, "value": key });
        let strokes = text.chars().flat_map(|key| {
            let shift = (key.is_ascii_uppercase() || SHIFTED.contains(key)).then_some(SHIFT);
            let shift = |kind| shift.map(|shift| event(kind, shift.into()));
            [shift("keyDown"), Some(event("keyDown", key.into())), Some(event("keyUp", key.into())), shift("keyUp")]
        });
        let all: Vec<_> = held()
            .map(|key| event("keyDown", key))
            .chain(strokes.flatten())
            .chain(held().map(|key| event("keyUp", key)))
            .collect();
        self.must("/actions", &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": all }] }));
    }

    /// The same with no key held.
    #[track_caller]
    pub fn types(&self, text: &str) {
        self.types_with(&[], text);
    }

    /// The errors in the browser's console since the last call, without those that only repeat the status of a refusal.
    #[track_caller]
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        let lines = self.must("/se/log", &json!({ "type": "browser" }));
        let messages = lines.as_array().into_iter().flatten().filter_map(|line| line["message"].as_str());
        messages.filter(|message| !message.contains("with a status of 401")).map(str::to_owned).collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() {
            let _ = self.ask("DELETE", "", &json!({}));
        }
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
