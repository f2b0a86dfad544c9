//! The layout shared by all pages, and the sign-in form.

use maud::{DOCTYPE, Markup, html};
use pollux_api::{SSO_START_PATH, UserRole};
use pollux_display::units::format_ms;
use pollux_http::https::SignInPage;

use crate::{
    assets::url,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    health_summary, search,
    widgets::prose,
};

/// The libraries, each with the file that has its licence.
const LICENCES: [(&str, &str); 5] = [
    ("noVNC", "lib/@novnc/novnc/LICENSE.txt"),
    ("pako", "lib/@novnc/novnc/vendor/pako/LICENSE"),
    ("xterm.js", "lib/@xterm/xterm/LICENSE"),
    ("Idiomorph", "lib/idiomorph/LICENSE"),
    ("uPlot", "lib/uplot/LICENSE"),
];

const PAGES: [(&str, &str); 6] = [
    ("Cluster", "/"),
    ("VMs", "/vms"),
    ("Storage", "/storage"),
    ("Backups", "/backups"),
    ("Users", "/users"),
    ("Events", "/events"),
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

/// The other nodes, each with the address of its web UI.
fn other_nodes(overview: &ClusterOverview) -> Vec<(&str, String)> {
    let mut others = Vec::new();
    for port in overview.ports.iter().filter(|port| port.node != overview.cluster.answered_by) {
        if let Some(url) = port.url.clone().or_else(|| guess_url(overview, &port.node)) {
            others.push((port.node.as_str(), url));
        }
    }
    others
}

/// A partitioned node cannot query the others, and assumes that they use the same port.
fn guess_url(overview: &ClusterOverview, node: &str) -> Option<String> {
    if overview.cluster.quorum {
        return None;
    }
    let (host, _) = overview.node(node)?.address.rsplit_once(':')?;
    let own = overview.ports.iter().find(|port| port.node == overview.cluster.answered_by)?;
    let (_, port) = own.url.as_deref()?.rsplit_once(':')?;
    Some(format!("https://{host}:{port}"))
}

/// The script replaces what is in `#live`, and owns the rest.
pub(crate) fn wrap(ctx: PageRenderContext<'_>, title: &str, main: &Markup) -> String {
    let here = &ctx.cluster.answered_by;
    let others = other_nodes(ctx.overview);
    let body = html! {
        #silence.banner.bad role="alert" hidden {}
        #live data-node=(here) {
            header.top {
                nav aria-label="Pages" {
                    (brand())
                    @for (name, path) in PAGES {
                        a href=(path) aria-current=[(name == title).then_some("page")] { (name) }
                    }
                }
                (search::finder())
                (health_summary::status_badge(ctx))
                .user {
                    span title=(pollux_display::access::rights_of(ctx.user)) {
                        (ctx.user.name) " (" (ctx.user.role) ")"
                    }
                    button #sign-out.quiet type="button" { "Sign out" }
                }
            }
            main { (health_summary::stale_banner(ctx)) (main) }
            footer {
                @if !ctx.has_role(UserRole::Operator) {
                    p { "As a viewer you cannot make changes, or see screens and consoles." }
                }
                p {
                    "Served by " (here) ", and refreshed every " (format_ms(ctx.ttl_ms)) ". "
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
        p {
            "It may have been renamed or removed: see the "
            a href="/events" { "events" }
            ", or the "
            a href="/recycle-bin" { "recycle bin" }
            "."
        }
    }
}

/// The page for unauthenticated clients, served at any page's address. It reveals nothing about the cluster.
#[must_use]
pub fn sign_in(SignInPage { by_link, has_provider, failure }: &SignInPage) -> String {
    let body = html! {
        main.door {
            (brand())
            form #sign-in method="post" data-again[*by_link] {
                h1 { "Sign in" }
                @if let Some(failure) = failure {
                    p.banner.bad role="alert" {
                        (prose(&failure.message))
                        @if !failure.todo.is_empty() { "; " (prose(&failure.todo)) }
                    }
                }
                @if *has_provider { a.button.primary href=(SSO_START_PATH) { "Sign in with your organization" } }
                label {
                    "Your key"
                    input name="key" type="password" autocomplete="current-password" placeholder="plx_…" required
                        autofocus[!has_provider];
                }
                p.failure role="alert" {}
                button.primary[!has_provider] { "Sign in" }
            }
            p { "No key yet? On any host of the cluster, as root:" }
            pre { code { "pollux user add NAME --role admin" } }
            p { "A session lasts 12 hours." }
        }
    };
    document("Sign in", "sign-in.js", &body)
}
