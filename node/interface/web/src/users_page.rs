//! The page of users and single sign-on.

use maud::{Markup, html};
use pollux_api::{GroupRoleView, SingleSignOnView, UserView};
use pollux_display::access::{rights, rights_of};

use crate::{
    action_dialog::buttons,
    actions,
    cluster_view_model::PageRenderContext,
    widgets::{ago, prose, section, table},
};

pub(crate) fn page(ctx: PageRenderContext<'_>, accounts: Option<&(Vec<UserView>, SingleSignOnView)>) -> Markup {
    html! {
        h1 { "Users" }
        p {
            "You are " (ctx.user.name) ", " (rights_of(ctx.user)) "."
            @if accounts.is_none() { " Only admins without limits see the other users." }
        }
        @if let Some((users, single_sign_on)) = accounts {
            @let add_user = actions::users::add().primary().button(ctx);
            (section("users", "Users with a key or a session", &add_user, &user_table(ctx, users)))
            (section("sso", "Single sign-on", &html! { code { "pollux sso" } }, &groups(single_sign_on)))
        }
    }
}

fn user_table(ctx: PageRenderContext<'_>, users: &[UserView]) -> Markup {
    let row = |user: &UserView| {
        let cells = [
            html! { (user.name) },
            html! { (rights_of(user)) },
            html! {
                @if user.single_sign_on { "single sign-on" } @else { "a key, issued " (ago(ctx.now, user.key_since)) }
            },
            buttons(ctx, actions::users::for_user(user)),
        ];
        (format!("user-{}", user.name), cells)
    };
    table(["Name", "Role", "Signs in with", ""], users.iter().map(row), "")
}

fn groups(settings: &SingleSignOnView) -> Markup {
    let Some(provider) = &settings.provider else {
        return html! { p.none { (prose("Disabled. `pollux sso set` lets people sign in at your OpenID provider.")) } };
    };
    let row = |(index, grant): (usize, &GroupRoleView)| {
        let cells = [html! { (grant.group) }, html! { (rights(grant.role, &grant.tags, &grant.networks)) }];
        (format!("group-{index}"), cells)
    };
    let none = "No group has a role yet: `pollux sso grant`.";
    html! {
        p { "At " (provider.issuer) ", as the client " (provider.client_id) "." }
        (table(["Group", "Role"], settings.groups.iter().enumerate().map(row), none))
    }
}
