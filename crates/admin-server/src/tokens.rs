//! Bearer tokens (RFC 6750), and the format of the file that lists them.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use ring::digest::{Digest, SHA256, digest};
use subtle::ConstantTimeEq as _;

/// The minimum length of a secret. Sixteen random characters cannot be guessed over a network.
const MIN_SECRET: usize = 16;

/// The maximum length of a token's name, which leaves room for a stated author beside it.
const MAX_NAME: usize = 32;

/// The tokens that a listener accepts. Clones share them, so that a reload also affects open connections.
#[derive(Clone, Default)]
pub struct Tokens(Arc<RwLock<Arc<[Token]>>>);

/// One line of the token file. Only a digest of the secret is kept, so comparisons do not depend on its length.
struct Token {
    holder: TokenHolder,
    digest: Digest,
}

/// The identity and the rights that a token confers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TokenHolder {
    pub(crate) name: String,
    pub(crate) may_write: bool,
}

/// An error in the token file. It never quotes the file, because any word may be a misplaced secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenError {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong and what to do.
    pub message: String,
}

impl Tokens {
    /// Parses a token file. Each line is `NAME read-only|read-write SECRET`, and `#` starts a comment.
    pub fn parse(text: &str) -> Result<Self, Vec<TokenError>> {
        if text.contains('\0') {
            let message = "the file has NUL bytes, as UTF-16 does: save it as UTF-8".to_owned();
            return Err(vec![TokenError { line: 1, message }]);
        }
        // A CR alone also ends a line. Otherwise a comment would hide the tokens after it.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let (mut tokens, mut errors) = (Vec::new(), Vec::new());
        for (line, text) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let words: Vec<&str> =
                text.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
            if words.is_empty() {
                continue;
            }
            match Token::parse(&words, &tokens) {
                Ok(token) => tokens.push(token),
                Err(message) => errors.push(TokenError { line, message }),
            }
        }
        if errors.is_empty() { Ok(Self(Arc::new(RwLock::new(tokens.into())))) } else { Err(errors) }
    }

    /// Replaces these tokens with those of `other`.
    pub fn replace(&self, other: &Self) {
        let tokens = other.current();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = tokens;
    }

    /// Returns the holder of this secret. It is compared with every token, in constant time.
    pub(crate) fn holder(&self, secret: &[u8]) -> Option<TokenHolder> {
        let presented = digest(&SHA256, secret);
        let tokens = self.current();
        let found = tokens.iter().fold(None, |found, token| token.has(&presented).then_some(token).or(found));
        found.map(|token| token.holder.clone())
    }

    fn current(&self) -> Arc<[Token]> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.current().iter().map(|token| &token.holder)).finish()
    }
}

impl Token {
    fn parse(words: &[&str], earlier: &[Self]) -> Result<Self, String> {
        let &[name, rights, secret] = words else {
            return Err("the line must have three words: NAME read-only|read-write SECRET".to_owned());
        };
        let may_write = match rights {
            "read-only" => false,
            "read-write" => true,
            _ => return Err("the second word must be read-only or read-write".to_owned()),
        };
        if name.len() > MAX_NAME || !consists_of(name, b"-._@") {
            return Err(format!("the name must have at most {MAX_NAME} letters, digits or any of -._@"));
        }
        // These are the characters that a bearer token may have (RFC 6750 §2.1).
        if secret.len() < MIN_SECRET || !consists_of(secret, b"-._~+/=") {
            return Err(format!(
                "the secret must have at least {MIN_SECRET} letters, digits or any of -._~+/=: generate one \
                 with `openssl rand -hex 32`"
            ));
        }
        let digest = digest(&SHA256, secret.as_bytes());
        if earlier.iter().any(|token| token.has(&digest)) {
            return Err("an earlier line has the same secret: give each token its own".to_owned());
        }
        Ok(Self { holder: TokenHolder { name: name.to_owned(), may_write }, digest })
    }

    fn has(&self, digest: &Digest) -> bool {
        self.digest.as_ref().ct_eq(digest.as_ref()).into()
    }
}

fn consists_of(word: &str, punctuation: &[u8]) -> bool {
    word.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef";

    #[test]
    fn only_the_exact_secret_identifies_its_holder() {
        let text =
            format!("\u{feff}# tokens\r\n\r\nci read-write {SECRET} # deploys\r\nci\tread-only {SECRET}2\n");
        let tokens = Tokens::parse(&text).unwrap();
        let rights = |secret: &str| tokens.holder(secret.as_bytes()).map(|holder| holder.may_write);
        assert_eq!((rights(SECRET), rights(&format!("{SECRET}2"))), (Some(true), Some(false)));
        for wrong in ["", "ci", &SECRET[1..], &SECRET[..15], &SECRET.to_uppercase()] {
            assert_eq!(rights(wrong), None, "{wrong}");
        }
        assert!(!format!("{tokens:?}").contains(SECRET));
    }

    #[test]
    fn every_line_ending_is_read_and_utf16_is_named() {
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("\u{feff}# tokens{end}a read-only {SECRET}{end}b read-write {SECRET}2{end}");
            assert_eq!(Tokens::parse(&text).unwrap().current().len(), 2, "{end:?}");
            assert_eq!(Tokens::parse(&(text + "wrong")).unwrap_err()[0].line, 4, "{end:?}");
        }
        assert!(Tokens::parse("#\0 \0a\0").unwrap_err()[0].message.contains("UTF-16"));
    }

    #[test]
    fn errors_give_the_line_and_never_quote_it() {
        for (line, words) in [
            (SECRET.to_owned(), "three words"),
            (format!("ci read-write {SECRET} more"), "three words"),
            (format!("ci {SECRET} read-write"), "second word"),
            (format!("{SECRET}{SECRET}0 read-only {SECRET}1"), "the name"),
            (format!("c(i read-only {SECRET}1"), "the name"),
            ("ci read-write short".to_owned(), "at least 16"),
            (format!("ci read-write \"{SECRET}\""), "at least 16"),
            (format!("ci read-write {SECRET}"), "same secret"),
        ] {
            let errors = Tokens::parse(&format!("first read-only {SECRET}\n{line}\n")).unwrap_err();
            let [TokenError { line: 2, message }] = &errors[..] else { panic!("{line}: {errors:?}") };
            assert!(message.contains(words) && !message.contains(SECRET), "{line}: {message}");
        }
    }
}
