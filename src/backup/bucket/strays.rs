//! Removes the names that `object_store` cannot represent from the listings of S3, such as `PATH//notes` or
//! one with a control character. It would fail the whole listing, and no backup has such a name.

use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};
use object_store::path::Path;

/// An HTTP client that filters listings, and passes all other responses on.
#[derive(Debug)]
pub(super) struct WithoutStrays(pub(super) HttpClient);

#[async_trait::async_trait]
impl HttpService for WithoutStrays {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().unwrap_or_default().contains("list-type=");
        let response = self.0.execute(request).await?;
        if !is_listing {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        let page = retain_valid(&String::from_utf8_lossy(&body), "Contents", "Key");
        let page = retain_valid(&page, "CommonPrefixes", "Prefix");
        Ok(HttpResponse::from_parts(head, page.into()))
    }
}

/// Returns the XML `page` without each `element` whose child `name` is no valid path. Searching the text is
/// enough, because XML escapes each `<` in a name.
fn retain_valid(page: &str, element: &str, name: &str) -> String {
    let [open, close] = tags(element);
    let [open_name, close_name] = tags(name);
    let before_stray = |part| {
        let (before, entry) = str::split_once(part, &open)?;
        let (name, _) = entry.split_once(&open_name)?.1.split_once(&close_name)?;
        (!is_valid(name)).then_some(before)
    };
    let parts = page.split_inclusive(&close);
    parts.map(|part| before_stray(part).unwrap_or(part)).collect()
}

fn tags(element: &str) -> [String; 2] {
    [format!("<{element}>"), format!("</{element}>")]
}

fn is_valid(escaped: &str) -> bool {
    let is_utf8 = !escaped.contains(char::REPLACEMENT_CHARACTER);
    is_utf8 && quick_xml::escape::unescape(escaped).is_ok_and(|name| Path::parse(name).is_ok())
}
