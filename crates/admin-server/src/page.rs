//! The web page, which displays the data of the other routes. The files in `page/` are served as they are.

use axum::http::header::{self, HeaderName};
use axum::response::{IntoResponse as _, Response};

/// A static file of the web UI.
pub(crate) struct File {
    /// The URL path. Only `/` is stable, and the other paths are internal to the page.
    pub(crate) path: &'static str,
    kind: &'static str,
    text: &'static str,
}

/// The web UI's HTML document.
pub(crate) const INDEX: File =
    File { path: "/", kind: "text/html; charset=utf-8", text: include_str!("../page/index.html") };

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The files that the web UI's HTML document loads.
pub(crate) const FILES: &[File] = &[
    File { path: "/page/actions.js", kind: SCRIPT, text: include_str!("../page/actions.js") },
    File { path: "/page/blocks.js", kind: SCRIPT, text: include_str!("../page/blocks.js") },
    File { path: "/page/clients.js", kind: SCRIPT, text: include_str!("../page/clients.js") },
    File { path: "/page/dialog.js", kind: SCRIPT, text: include_str!("../page/dialog.js") },
    File { path: "/page/dom.js", kind: SCRIPT, text: include_str!("../page/dom.js") },
    File { path: "/page/drains.js", kind: SCRIPT, text: include_str!("../page/drains.js") },
    File { path: "/page/events.js", kind: SCRIPT, text: include_str!("../page/events.js") },
    File { path: "/page/explain.js", kind: SCRIPT, text: include_str!("../page/explain.js") },
    File { path: "/page/feed.js", kind: SCRIPT, text: include_str!("../page/feed.js") },
    File { path: "/page/history.js", kind: SCRIPT, text: include_str!("../page/history.js") },
    File { path: "/page/http.js", kind: SCRIPT, text: include_str!("../page/http.js") },
    File { path: "/page/main.js", kind: SCRIPT, text: include_str!("../page/main.js") },
    File { path: "/page/members.js", kind: SCRIPT, text: include_str!("../page/members.js") },
    File { path: "/page/model.js", kind: SCRIPT, text: include_str!("../page/model.js") },
    File { path: "/page/problems.js", kind: SCRIPT, text: include_str!("../page/problems.js") },
    File { path: "/page/route.js", kind: SCRIPT, text: include_str!("../page/route.js") },
    File { path: "/page/service.js", kind: SCRIPT, text: include_str!("../page/service.js") },
    File { path: "/page/services.js", kind: SCRIPT, text: include_str!("../page/services.js") },
    File { path: "/page/sites.js", kind: SCRIPT, text: include_str!("../page/sites.js") },
    File { path: "/page/table.js", kind: SCRIPT, text: include_str!("../page/table.js") },
    File { path: "/page/token.js", kind: SCRIPT, text: include_str!("../page/token.js") },
    File { path: "/page/traffic.js", kind: SCRIPT, text: include_str!("../page/traffic.js") },
    File { path: "/page/units.js", kind: SCRIPT, text: include_str!("../page/units.js") },
    File { path: "/page/view.js", kind: SCRIPT, text: include_str!("../page/view.js") },
    File {
        path: "/page/style.css",
        kind: "text/css; charset=utf-8",
        text: include_str!("../page/style.css"),
    },
    File { path: "/page/icon.svg", kind: "image/svg+xml", text: include_str!("../page/icon.svg") },
];

/// The content security policy. The page loads only its own files and contacts only its own member. No text can become
/// markup or script, and no other page can embed it in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    // The web UI's files change with an upgrade, so browsers must revalidate them.
    (header::CACHE_CONTROL, "no-cache"),
];

impl File {
    pub(crate) fn answer(&self) -> Response {
        (HEADERS, [(header::CONTENT_TYPE, self.kind)], self.text).into_response()
    }
}

#[cfg(test)]
mod tests;
