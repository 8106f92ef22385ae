//! Builds the request that each type of webhook documents.
//!
//! A message contains users' text, such as names and errors. In no receiver can that text mention anyone or disguise a
//! link.

use mesh_model::object::WebhookType;
use reqwest::Url;
use serde_json::{Value, json};

/// Maximum length of a message before escaping, in bytes. Discord has the lowest limit, 2,000 characters including the
/// code fence. ntfy accepts 4,096 bytes, Telegram 4,096 characters, and Teams, Google Chat and Slack at least 28 KB.
const TEXT_MAX: usize = 1990;
/// Maximum number of blocks in an Adaptive Card, which keeps the card below the size limit of Teams.
const BLOCKS_MAX: usize = 100;
const ZERO_WIDTH_SPACE: char = '\u{200b}';
const JSON: (&str, &str) = ("content-type", "application/json");

/// A `POST` request.
#[derive(Debug)]
pub struct Post {
    pub url: Url,
    pub headers: &'static [(&'static str, &'static str)],
    pub body: String,
}

fn is_in(url: &Url, domains: &[&str]) -> bool {
    let host = url.host_str().unwrap_or_default().trim_end_matches('.');
    let mut subdomains = domains.iter().filter_map(|domain| host.strip_suffix(domain));
    subdomains.any(|it| it.is_empty() || it.ends_with('.'))
}

/// Returns whether `url` starts a flow of Power Automate, which the Workflows app of Teams uses.
fn is_workflow(url: &Url) -> bool {
    is_in(
        url,
        &["logic.azure.com", "logic.azure.us", "api.powerplatform.com"],
    )
}

/// Returns the type of a webhook that is stored without one. Only the host of a public service identifies a type.
pub fn implied_type(url: &Url) -> WebhookType {
    let is_discord = is_in(url, &["discord.com", "discordapp.com"]);
    match url {
        _ if is_discord && url.path().ends_with("/slack") => WebhookType::Slack,
        _ if is_discord => WebhookType::Discord,
        // The other paths start workflows, whose fields their authors choose.
        _ if is_in(url, &["slack.com", "slack-gov.com"]) && url.path().starts_with("/services/") => {
            WebhookType::Slack
        }
        _ if is_in(url, &["ntfy.sh"]) => WebhookType::Ntfy,
        _ if is_in(url, &["chat.googleapis.com"]) => WebhookType::GoogleChat,
        _ if is_in(url, &["api.telegram.org"]) => WebhookType::Telegram,
        _ if is_workflow(url) || is_in(url, &["webhook.office.com", "outlook.office.com"]) => {
            WebhookType::Teams
        }
        _ => WebhookType::Generic,
    }
}

/// Returns the types to try for a new webhook, in order. The path can identify a self-hosted receiver or a relay.
pub fn candidates(url: &Url) -> Vec<WebhookType> {
    let path = url.path();
    let has_parameter = |name| url.query_pairs().any(|(key, _)| key == name);
    match implied_type(url) {
        WebhookType::Generic if path.ends_with("/message") && has_parameter("token") => {
            vec![WebhookType::Gotify, WebhookType::Generic, WebhookType::Text]
        }
        WebhookType::Generic if path.ends_with("/sendMessage") && has_parameter("chat_id") => {
            vec![WebhookType::Telegram]
        }
        WebhookType::Generic if path.contains("/v1/spaces/") => vec![WebhookType::GoogleChat],
        WebhookType::Generic if path.contains("/webhookb2/") => vec![WebhookType::Teams],
        WebhookType::Generic => vec![WebhookType::Generic, WebhookType::Text, WebhookType::Gotify],
        known => vec![known],
    }
}

/// Returns the request that shows `text` in a webhook of the type `kind`.
pub fn post(kind: WebhookType, url: &Url, text: &str) -> Post {
    let text = &text[..text.floor_char_boundary(TEXT_MAX)];
    let json = |url: &Url, body: Value| Post {
        url: url.clone(),
        headers: &[JSON],
        body: body.to_string(),
    };
    match kind {
        // The headers make ntfy 2.10 show `content` (https://docs.ntfy.sh/publish/#message-templating).
        WebhookType::Generic => Post {
            headers: &[JSON, ("x-template", "yes"), ("x-message", "{{.content}}")],
            ..json(url, generic(text))
        },
        WebhookType::Text => json(url, json!({"text": escape_for_slack(text)})),
        WebhookType::Slack => json(url, json!({"text": escape_for_slack(text), "mrkdwn": false})),
        WebhookType::Discord => {
            // Without `wait`, Discord reports success for a message that it has not saved.
            let mut url = without_parameters(url, &["wait"]);
            url.query_pairs_mut().append_pair("wait", "true");
            json(
                &url,
                json!({"content": code_block(text), "allowed_mentions": {"parse": []}}),
            )
        }
        WebhookType::Ntfy => Post {
            url: url.clone(),
            headers: &[("content-type", "text/plain; charset=utf-8")],
            body: text.to_owned(),
        },
        // Google Chat has no escapes, and `<` starts its mentions and links.
        WebhookType::GoogleChat => json(
            url,
            json!({"text": code_block(&text.replace('<', &format!("<{ZERO_WIDTH_SPACE}")))}),
        ),
        WebhookType::Gotify => json(
            url,
            json!({"message": text, "extras": {"client::display": {"contentType": "text/plain"}}}),
        ),
        WebhookType::Teams => {
            // A flow that is not from Teams has the same kind of URL, and reads the generic fields.
            let mut body = if is_workflow(url) {
                generic(text)
            } else {
                json!({})
            };
            body["type"] = json!("message");
            body["attachments"] = json!([adaptive_card(text)]);
            json(url, body)
        }
        WebhookType::Telegram => json(
            &without_parameters(url, &["parse_mode", "text"]),
            telegram(url, text),
        ),
    }
}

fn generic(text: &str) -> Value {
    json!({"text": escape_for_slack(text), "content": unlink(text), "allowed_mentions": {"parse": []}})
}

/// Breaks Markdown's links.
fn unlink(text: &str) -> String {
    text.replace("](", "] (")
}

/// Applies Slack's three escapes. Also breaks the links and the mentions of the receivers that imitate Slack, such as
/// Mattermost's `@all`.
fn escape_for_slack(text: &str) -> String {
    let mut escaped = unlink(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    let mentions: Vec<_> = escaped.match_indices('@').map(|(at, _)| at).collect();
    for at in mentions.into_iter().rev() {
        let (before, after) = escaped.split_at(at);
        // A name such as `logs@n2` must stay fit for a command.
        let is_in_name = before.ends_with(|it: char| it.is_ascii_alphanumeric());
        if !is_in_name || after.starts_with("@everyone") || after.starts_with("@here") {
            escaped.insert(at + 1, ZERO_WIDTH_SPACE);
        }
    }
    escaped
}

/// Returns `text` as a code block that it cannot end.
fn code_block(text: &str) -> String {
    format!("```\n{}\n```", text.replace('`', "'"))
}

/// Returns an attachment for Teams. Unlike a `TextBlock`, a `TextRun` does not interpret Markdown.
fn adaptive_card(text: &str) -> Value {
    let block = |line: &str| json!({"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]});
    let blocks: Vec<_> = text
        .splitn(BLOCKS_MAX, '\n')
        .filter(|it| !it.is_empty())
        .map(block)
        .collect();
    json!({
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": null,
        "content": {
            "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
            "type": "AdaptiveCard",
            "version": "1.2",
            "body": blocks,
        },
    })
}

/// Returns the parameters of Telegram's `sendMessage`. The entity `pre` keeps Telegram from detecting mentions and
/// commands, and its length counts UTF-16 code units.
fn telegram(url: &Url, text: &str) -> Value {
    let chat = url
        .query_pairs()
        .find(|(key, _)| key == "chat_id")
        .map(|(_, value)| value);
    json!({
        "chat_id": chat.unwrap_or_default(),
        "text": text,
        "entities": [{"type": "pre", "offset": 0, "length": text.encode_utf16().count()}],
        "link_preview_options": {"is_disabled": true},
    })
}

fn without_parameters(url: &Url, names: &[&str]) -> Url {
    let mut changed = url.clone();
    let kept = url
        .query_pairs()
        .filter(|(key, _)| !names.contains(&key.as_ref()));
    changed.query_pairs_mut().clear().extend_pairs(kept);
    changed
}

#[cfg(test)]
mod tests {
    use WebhookType::{Discord, Generic, GoogleChat, Gotify, Ntfy, Slack, Teams, Telegram, Text};

    use super::*;

    const MARKUP: &str = "<users/all> @all ``` [a](b) logs@n2 😀";

    fn request(kind: WebhookType, url: &str, text: &str) -> Post {
        post(kind, &Url::parse(url).unwrap(), text)
    }

    fn body(kind: WebhookType, text: &str) -> Value {
        serde_json::from_str(&request(kind, "http://a/?chat_id=-7", text).body).unwrap()
    }

    #[test]
    fn url_identifies_the_receiver() {
        for (url, implied, first) in [
            ("https://hooks.slack.com/services/T/B/x", Slack, Slack),
            ("https://hooks.slack.com/triggers/T/1/x", Generic, Generic),
            ("https://ptb.discord.com/api/webhooks/1/x", Discord, Discord),
            ("https://discord.com/api/webhooks/1/x/slack", Slack, Slack),
            ("https://notdiscord.com/api/webhooks/1/x", Generic, Generic),
            ("https://ntfy.sh/x", Ntfy, Ntfy),
            (
                "https://chat.googleapis.com/v1/spaces/A/messages?key=x",
                GoogleChat,
                GoogleChat,
            ),
            ("https://shop.webhook.office.com/webhookb2/x", Teams, Teams),
            (
                "https://prod-1.westus.logic.azure.com:443/workflows/x",
                Teams,
                Teams,
            ),
            (
                "https://a.1.environment.api.powerplatform.com/powerautomate/x",
                Teams,
                Teams,
            ),
            (
                "https://api.telegram.org/bot1:x/sendMessage?chat_id=1",
                Telegram,
                Telegram,
            ),
            ("http://relay/bot1:x/sendMessage?chat_id=1", Generic, Telegram),
            ("https://example.com/gotify/message?token=x", Generic, Gotify),
        ] {
            let url = Url::parse(url).unwrap();
            assert_eq!(
                (implied_type(&url), candidates(&url)[0]),
                (implied, first),
                "{url}"
            );
        }
    }

    #[test]
    fn markup_stays_text_for_each_receiver() {
        let slack = "&lt;users/all&gt; @\u{200b}all ``` [a] (b) logs@n2 😀";
        let content = "<users/all> @all ``` [a] (b) logs@n2 😀";
        let nobody = json!({"parse": []});
        let fenced = "```\n<users/all> @all ''' [a](b) logs@n2 😀\n```";
        assert_eq!(
            body(Generic, MARKUP),
            json!({"text": slack, "content": content, "allowed_mentions": nobody})
        );
        assert_eq!(body(Text, MARKUP), json!({"text": slack}));
        assert_eq!(body(Slack, MARKUP), json!({"text": slack, "mrkdwn": false}));
        assert_eq!(
            body(Discord, MARKUP),
            json!({"content": fenced, "allowed_mentions": nobody})
        );
        assert_eq!(
            body(GoogleChat, MARKUP),
            json!({"text": fenced.replace('<', "<\u{200b}")})
        );
        assert_eq!(body(Gotify, MARKUP)["message"], MARKUP);
        assert_eq!(request(Ntfy, "http://a/b", MARKUP).body, MARKUP);
        let card = &body(Teams, &format!("first\n\n{MARKUP}"))["attachments"][0]["content"];
        assert_eq!(
            card["body"][1]["inlines"],
            json!([{"type": "TextRun", "text": MARKUP}])
        );
        let telegram = body(Telegram, MARKUP);
        assert_eq!(telegram["chat_id"], "-7");
        assert_eq!(
            telegram["entities"],
            json!([{"type": "pre", "offset": 0, "length": 38}])
        );
    }

    #[test]
    fn parameters_cannot_hide_errors_or_enable_markup() {
        let query = |kind, url| request(kind, url, "a").url.query().map(str::to_owned);
        assert_eq!(
            query(Discord, "http://a/?wait=false&thread_id=1").unwrap(),
            "thread_id=1&wait=true"
        );
        assert_eq!(
            query(Telegram, "http://a/?chat_id=1&parse_mode=HTML").unwrap(),
            "chat_id=1"
        );
    }

    #[test]
    fn workflow_also_gets_the_generic_fields() {
        let sent = request(Teams, "https://prod-1.westus.logic.azure.com/workflows/x", "a").body;
        let sent: Value = serde_json::from_str(&sent).unwrap();
        assert!(sent["content"] == "a" && sent["attachments"].is_array(), "{sent}");
    }

    #[test]
    fn longest_message_fits_each_receiver() {
        for unit in ["`", "&", "<", "@", "é", "a\n"] {
            let text = unit.repeat(5000);
            assert!(
                body(Discord, &text)["content"]
                    .as_str()
                    .unwrap()
                    .encode_utf16()
                    .count()
                    <= 2000
            );
            assert!(
                body(Telegram, &text)["text"]
                    .as_str()
                    .unwrap()
                    .encode_utf16()
                    .count()
                    <= 4096
            );
            assert!(request(Ntfy, "http://a/b", &text).body.len() <= 4096);
            for kind in WebhookType::ALL {
                let size = request(kind, "https://a.logic.azure.com/b", &text).body.len();
                assert!(size < 28_000, "{kind:?} with {unit:?}: {size}");
            }
        }
    }
}
