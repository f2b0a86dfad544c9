//! The parts that all pages have, and the form for signing in.

use maud::{DOCTYPE, Markup, html};
use pollux_api::UserRole;
use pollux_words::units::span;

use crate::{files::url, health, overview::Scene};

/// The libraries, each with the file that has its licence.
const LICENCES: [(&str, &str); 4] = [
    ("noVNC", "lib/@novnc/novnc/LICENSE.txt"),
    ("pako", "lib/@novnc/novnc/vendor/pako/LICENSE"),
    ("xterm.js", "lib/@xterm/xterm/LICENSE"),
    ("Idiomorph", "lib/idiomorph/LICENSE"),
];

fn document(title: &str, script: &str, body: &Markup) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Pollux" }
                link rel="icon" href=(url("icon.svg"));
                link rel="stylesheet" href=(url("page.css"));
                script type="module" src=(url(script)) {}
            }
            body { noscript { p.banner.bad { "This page needs JavaScript." } } (body) }
        }
    };
    page.into_string()
}

fn brand() -> Markup {
    html! { a.brand href="/" { img src=(url("icon.svg")) alt="" width="28" height="28"; "Pollux" } }
}

/// The script replaces what is in `#live`, and owns the rest.
pub(crate) fn around(scene: Scene<'_>, title: &str, main: &Markup) -> String {
    let here = &scene.cluster.answered_by;
    let others = scene.ports.iter().filter(|port| port.node != *here);
    let own = scene.ports.iter().find(|port| port.node == *here).and_then(|port| port.url.as_deref());
    // A node that is cut off cannot ask the others, and assumes that they use its own port.
    let guess = |node: &str| {
        let (host, _) = scene.node(node).filter(|_| !scene.cluster.quorum)?.address.rsplit_once(':')?;
        Some(format!("https://{host}:{}", own?.rsplit_once(':')?.1))
    };
    let others = others.filter_map(|port| Some((&port.node, port.url.clone().or_else(|| guess(&port.node))?)));
    let body = html! {
        #silence.banner.bad role="alert" hidden {}
        #live data-node=(here) {
            header.top {
                nav aria-label="Pages" { (brand()) a href="/" { "Cluster" } a href="/events" { "Events" } }
                (health::in_short(scene))
                .user { span { (scene.user.name) " (" (scene.user.role) ")" } button #sign-out.quiet type="button" { "Sign out" } }
            }
            main { (health::without_quorum(scene)) (main) }
            footer {
                @if !scene.may(UserRole::Operator) { p { "As a viewer you can change nothing, and see no screens or consoles." } }
                p { "Served by " (here) ", and renewed every " (span(scene.lasts_ms)) ". "
                    span #others { @for (node, url) in others { a.other-node href=(url) { "Use " (node) } " " } }
                }
                p { "Libraries: " @for (name, licence) in LICENCES { a href=(url(licence)) { (name) } " " } }
            }
        }
        #notice role="status" {}
    };
    document(title, "page.js", &body)
}

pub(crate) fn missing(kind: &str, name: &str) -> Markup {
    html! {
        h1 { "There is no " (kind) " named " (name) }
        p { "It may have been renamed or removed: see the " a href="/events" { "events" } ", or " a href="/" { "the cluster" } "." }
    }
}

/// The page for strangers, at the address of any other. It tells nothing about the cluster.
///
/// A browser that follows a link of another site keeps its cookie back: with `by_link` the page asks once more by itself.
#[must_use]
pub fn sign_in(by_link: bool) -> String {
    let body = html! {
        main.door {
            (brand())
            form #sign-in method="post" data-again[by_link] {
                h1 { "Sign in" }
                label { "Your key" input name="key" type="password" autocomplete="current-password" placeholder="plx_…" required autofocus; }
                p.failure role="alert" {}
                button.primary { "Sign in" }
            }
            p { "No key yet? On any host of the cluster, as root:" }
            pre { code { "pollux user add NAME --role admin" } }
            p { "Each host has sessions of its own. They end after 12 hours, or when its daemon restarts." }
        }
    };
    document("Sign in", "sign-in.js", &body)
}
