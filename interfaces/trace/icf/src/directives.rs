//! Turns directives into settings, and checks them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bb_proto::bb_conf::parse_size;

use crate::settings::{
    CacheSettings, Icf, NamePart, Probe, ProbeSettings, Proxy, Rule, Section, Selection,
};
use crate::syntax::{self, Directive, Mistake, Setting, Token};
use crate::wildcard::Pattern;

/// Each directive and its settings.
const KNOWN: [(&str, &[&str]); 15] = [
    ("PROGRAMS", &["include", "exclude"]),
    ("FILES", &["include", "exclude"]),
    ("LAYERS", &["use"]),
    ("ilz", &["name"]),
    ("trc", &["detail"]),
    ("mpi", &["delay"]),
    ("cache", &["size", "page_size", "direct", "prefetch"]),
    ("paio", &["threads"]),
    ("proxy", &["host", "directory", "memory", "interface"]),
    ("diskstats", &["interval", "devices"]),
    ("netstats", &["interval", "devices"]),
    ("osc", &["interval", "devices"]),
    ("meminfo", &["interval"]),
    ("cpustat", &["interval"]),
    ("burstbay", &["interval"]),
];
/// The layers, from the program down to the kernel.
const LAYERS: [&str; 5] = ["trc", "cache", "paio", "proxy", "psx"];
/// The files that a section without `FILES` leaves out.
const UNINTERESTING: [&str; 4] = ["/proc/**", "/sys/**", "/dev/pts/*", "/dev/tty"];

/// The entry of `known` that `word` names, in any letter case.
fn choose(word: &str, what: &str, known: &[&'static str]) -> Result<&'static str, String> {
    known.iter().copied().find(|entry| entry.eq_ignore_ascii_case(word)).ok_or_else(|| {
        let word: String = word.chars().take(40).collect();
        let distance =
            |entry: &&&str| strsim::osa_distance(&entry.to_lowercase(), &word.to_lowercase());
        match known.iter().min_by_key(distance).filter(|entry| distance(entry) <= 2) {
            Some(near) => format!("unknown {what} {word:?}; did you mean {near}?"),
            None => format!("unknown {what} {word:?}; there are {}", known.join(", ")),
        }
    })
}

impl Setting {
    fn words(&self) -> Result<Vec<&str>, String> {
        let words = self.tokens.iter().filter_map(|token| match token {
            Token::Word(text) | Token::Quoted(text) => Some(text.as_str()),
            Token::Plus => None,
        });
        Some(words.collect::<Vec<_>>())
            .filter(|words| !words.is_empty())
            .ok_or("the value is empty".into())
    }

    /// A size may have a space before its unit.
    fn size(&self, range: RangeInclusive<u64>, limits: &str) -> Result<u64, String> {
        let size = parse_size(&self.words()?.join(" "))?;
        range.contains(&size).then_some(size).ok_or_else(|| format!("the size must be {limits}"))
    }

    fn single(&self) -> Result<&str, String> {
        match self.words()?[..] {
            [word] => Ok(word),
            _ => Err("expected one value; quote a text with spaces, commas or colons".to_owned()),
        }
    }

    fn number(&self, range: RangeInclusive<u32>) -> Result<u32, String> {
        let (word, first, last) = (self.single()?, range.start(), range.end());
        let number = word.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| format!("{word:?} is not a whole number from {first} to {last}"))
    }

    fn flag(&self) -> Result<bool, String> {
        let all = ["true", "yes", "on", "1", "false", "no", "off", "0"];
        choose(self.single()?, "value", &all).map(|word| all[..4].contains(&word))
    }

    /// A host or an interface. It must not look like an option of ssh.
    fn plain_name(&self) -> Result<String, String> {
        let word = self.single()?;
        let is_plain = word
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "._-:".contains(character));
        let is_name = is_plain && word.len() <= 100 && word.starts_with(char::is_alphanumeric);
        if is_name { Ok(word.to_owned()) } else { Err(format!("{word:?} is not a name")) }
    }

    fn patterns(&self, base: &[u8]) -> Result<Vec<Pattern>, String> {
        let words = self.words()?;
        words.iter().flat_map(|word| word.split(':')).map(|word| Pattern::new(word, base)).collect()
    }

    fn output_name(&self) -> Result<Vec<NamePart>, String> {
        let part = |tokens: &[Token]| match tokens {
            [Token::Quoted(text)] if !text.contains('\0') => Ok(NamePart::Text(text.clone())),
            [Token::Word(word)] => {
                match choose(word, "variable", &["PROGRAM", "PID", "HOST", "RANK"]) {
                    Ok("PROGRAM") => Ok(NamePart::Program),
                    Ok("PID") => Ok(NamePart::Pid),
                    Ok("HOST") => Ok(NamePart::Host),
                    Ok(_) => Ok(NamePart::Rank),
                    Err(why) => Err(why + " (a text needs quotes)"),
                }
            }
            _ => Err("expected variables and quoted texts, joined by \"+\"".to_owned()),
        };
        self.tokens.split(|token| *token == Token::Plus).map(part).collect()
    }
}

/// The last rule, until the next one begins.
#[derive(Default)]
struct Draft {
    rule: Rule,
    layers_line: Option<usize>,
    proxy_line: Option<usize>,
    proxy: Proxy,
}

struct Builder<'a> {
    icf: Icf,
    base: &'a [u8],
    draft: Option<Draft>,
    has_programs: bool,
    /// The line and the value of each setting that applies to the whole run.
    global: BTreeMap<(&'static str, &'static str), (usize, Vec<Token>)>,
}

impl Builder<'_> {
    fn section(&mut self) -> &mut Section {
        let last = self.icf.sections.len() - 1;
        &mut self.icf.sections[last]
    }

    fn uninteresting() -> Selection {
        let exclude =
            UNINTERESTING.iter().filter_map(|pattern| Pattern::new(pattern, b"").ok()).collect();
        Selection { include: Vec::new(), exclude }
    }

    fn draft(&mut self) -> &mut Draft {
        let rule = || Rule { files: Self::uninteresting(), ..Rule::default() };
        self.draft.get_or_insert_with(|| Draft { rule: rule(), ..Draft::default() })
    }

    fn end_rule(&mut self) -> Result<(), Mistake> {
        let Some(Draft { mut rule, layers_line, proxy_line, mut proxy }) = self.draft.take() else {
            return Ok(());
        };
        let line = proxy_line.or(layers_line).unwrap_or(1);
        let mistake = |message: &str| Err(Mistake { line, message: message.to_owned() });
        rule.is_traced |= layers_line.is_none();
        if rule.proxy.is_some() {
            if proxy.directory.is_empty() {
                let mut directories = rule.files.include.iter().map(Pattern::directory);
                let first = directories
                    .next()
                    .filter(|first| directories.all(|other| other.starts_with(first)));
                let first = first.and_then(|bytes| str::from_utf8(bytes).ok()).unwrap_or_default();
                proxy.directory = first.trim_end_matches('/').to_owned();
            }
            if proxy.host.is_empty() {
                return mistake("the layer proxy needs proxy.host={HOST} after its FILES");
            } else if proxy.directory.is_empty() {
                return mistake("the layer proxy needs proxy.directory={PATH} for these patterns");
            }
            let directory = format!("{}/", proxy.directory).into_bytes();
            let is_apart =
                |other: &[u8]| !other.starts_with(&directory) && !directory.starts_with(other);
            if rule.files.include.iter().map(Pattern::directory).any(is_apart) {
                return mistake("a pattern of these FILES lies outside proxy.directory");
            }
            rule.proxy = Some(proxy);
        } else if proxy_line.is_some() {
            return mistake("these FILES do not have proxy in LAYERS.use");
        }
        self.section().rules.push(rule);
        Ok(())
    }

    fn end_section(&mut self) -> Result<(), Mistake> {
        if self.section().rules.is_empty() {
            self.draft();
        }
        self.end_rule()
    }

    fn layers(&mut self, setting: &Setting) -> Result<(), String> {
        let words = setting.words()?.into_iter().map(|word| choose(word, "layer", &LAYERS));
        let layers = words.collect::<Result<Vec<_>, _>>()?;
        // The cache's own I/O is always traced, so `trc` may also stand below it.
        let places =
            layers.iter().filter_map(|layer| LAYERS[1..].iter().position(|known| known == layer));
        if !places.is_sorted_by(|a, b| a < b) {
            return Err(format!("the order of the layers is {}", LAYERS.join(", ")));
        } else if layers.contains(&"paio") && !layers.contains(&"cache") {
            return Err("paio works for the cache, which must come before it".to_owned());
        }
        let Draft { rule, layers_line, .. } = self.draft();
        if let Some(first) = layers_line.replace(setting.line) {
            return Err(format!("these FILES already have their layers from line {first}"));
        }
        (rule.is_traced, rule.is_cached) = (layers.contains(&"trc"), layers.contains(&"cache"));
        rule.proxy = layers.contains(&"proxy").then(Proxy::default);
        Ok(())
    }

    fn proxy(&mut self, key: &str, setting: &Setting) -> Result<(), String> {
        let Draft { proxy, proxy_line, .. } = self.draft();
        *proxy_line = Some(setting.line);
        match key {
            "host" if !proxy.host.is_empty() => return Err("each proxy needs its own FILES".into()),
            "host" => proxy.host = setting.plain_name()?,
            "interface" => proxy.interface = Some(setting.plain_name()?),
            "memory" => {
                proxy.memory_bytes = Some(setting.size(320 << 20..=1 << 50, "at least 320MiB")?);
            }
            _ => {
                let path = setting.single()?.trim_end_matches('/');
                let is_name = |name: &str| {
                    !matches!(name, "" | "." | "..") && !name.contains(char::is_control)
                };
                if !path.strip_prefix('/').is_some_and(|relative| relative.split('/').all(is_name))
                {
                    return Err("expected a plain absolute path other than /".to_owned());
                }
                proxy.directory = path.to_owned();
            }
        }
        Ok(())
    }

    fn probe(&mut self, probe: Probe, key: &str, setting: &Setting) -> Result<(), String> {
        let probes = &mut self.icf.probes;
        let at = probes.iter().position(|settings| settings.probe == probe).unwrap_or_else(|| {
            probes.push(ProbeSettings { probe, interval_ms: 500, devices: Selection::default() });
            probes.len() - 1
        });
        match key {
            "interval" => probes[at].interval_ms = setting.number(10..=3_600_000)?.into(),
            _ => {
                let words = setting.words()?;
                let names =
                    words.iter().map(|word| Pattern::new(word.trim_start_matches("/dev/"), b""));
                probes[at].devices.include = names.collect::<Result<_, _>>()?;
            }
        }
        Ok(())
    }

    fn set(
        &mut self,
        name: &'static str,
        key: &'static str,
        setting: &Setting,
    ) -> Result<(), String> {
        if !matches!(name, "PROGRAMS" | "FILES" | "LAYERS" | "proxy") {
            let before = self.global.insert((name, key), (setting.line, setting.tokens.clone()));
            if let Some((line, _)) = before.filter(|(_, tokens)| *tokens != setting.tokens) {
                return Err(format!(
                    "line {line} has another value, and one applies to the whole run"
                ));
            }
        }
        let (base, cache) = (self.base, &mut self.icf.cache);
        match (name, key) {
            ("PROGRAMS", "include") => {
                self.section().programs.include.extend(setting.patterns(base)?);
            }
            ("PROGRAMS", _) => self.section().programs.exclude.extend(setting.patterns(base)?),
            ("FILES", "include") => self.draft().rule.files.include.extend(setting.patterns(base)?),
            ("FILES", _) => self.draft().rule.files.exclude.extend(setting.patterns(base)?),
            ("LAYERS", _) => self.layers(setting)?,
            ("proxy", _) => self.proxy(key, setting)?,
            ("ilz", _) => self.icf.output_name = setting.output_name()?,
            ("trc", _) => self.icf.detail = setting.number(0..=2)?,
            ("mpi", _) => self.icf.waits_for_mpi = setting.flag()?,
            ("paio", _) => cache.threads = setting.number(1..=64)?,
            ("cache", "size") => cache.bytes = setting.size(8 << 10..=1 << 44, "8KiB to 16TiB")?,
            ("cache", "direct") => cache.is_direct = setting.flag()?,
            ("cache", "prefetch") => cache.prefetch_pages = setting.number(0..=256)?,
            ("cache", _) => {
                cache.page_bytes = setting.size(4 << 10..=1 << 28, "4KiB to 256MiB")?;
                if !cache.page_bytes.is_multiple_of(4 << 10) {
                    return Err("the size must be a multiple of 4KiB, such as 64KiB".to_owned());
                }
            }
            _ => {
                let mut probes = Probe::ALL.iter().filter(|(_, probe_name)| *probe_name == name);
                probes.try_for_each(|(probe, _)| self.probe(*probe, key, setting))?;
            }
        }
        Ok(())
    }

    fn add(&mut self, Directive { line, name, settings }: &Directive) -> Result<(), Mistake> {
        let name = choose(name, "directive", &KNOWN.map(|(directive, _)| directive))
            .map_err(|message| Mistake { line: *line, message })?;
        // Patterns add to those before them, until a rule or its layers have come in between.
        let includes = settings.iter().any(|setting| setting.key.eq_ignore_ascii_case("include"));
        let has_layers = self
            .draft
            .as_ref()
            .is_some_and(|draft| draft.layers_line.or(draft.proxy_line).is_some());
        let is_implicit =
            self.draft.as_ref().is_none_or(|draft| draft.rule.files == Self::uninteresting());
        if name == "PROGRAMS"
            && std::mem::replace(&mut self.has_programs, true)
            && includes
            && self.draft.is_some()
        {
            self.end_section()?;
            self.icf.sections.push(Section::default());
        } else if name == "FILES" && is_implicit && has_layers {
            let message = "FILES must come before their LAYERS and proxy settings".to_owned();
            return Err(Mistake { line: *line, message });
        } else if name == "FILES" && includes && (has_layers || is_implicit) {
            self.end_rule()?;
            self.draft = Some(Draft::default());
        }
        let keys = KNOWN
            .iter()
            .find(|(directive, _)| *directive == name)
            .map_or(&[][..], |(_, keys)| *keys);
        settings.iter().try_for_each(|setting| {
            let key = choose(&setting.key, &format!("setting of {name}"), keys);
            key.and_then(|key| {
                self.set(name, key, setting).map_err(|why| format!("{name}.{key}: {why}"))
            })
            .map_err(|message| Mistake { line: setting.line, message })
        })
    }

    fn check_cache(&self) -> Result<(), Mistake> {
        let lines = self
            .global
            .iter()
            .filter(|((directive, _), _)| matches!(*directive, "cache" | "paio"))
            .map(|(_, (line, _))| *line);
        let (Some(line), cache) = (lines.max(), self.icf.cache) else { return Ok(()) };
        let message = if !self.icf.rules().any(|rule| rule.is_cached) {
            "no FILES have cache in LAYERS.use"
        } else if cache.bytes < 2 * cache.page_bytes {
            "cache.size must hold at least two pages of cache.page_size"
        } else {
            return Ok(());
        };
        Err(Mistake { line, message: message.to_owned() })
    }
}

impl Icf {
    /// Parses an icf file, whose relative patterns start at `base`. The directives in `options`
    /// come from the command line, and replace those of the file.
    ///
    /// # Errors
    /// The first mistake.
    pub fn parse(text: &str, options: &str, base: &[u8]) -> Result<Self, Mistake> {
        let icf = Self {
            output_name: vec![NamePart::Program, NamePart::Text(".".to_owned()), NamePart::Pid],
            detail: 2,
            waits_for_mpi: false,
            sections: vec![Section::default()],
            probes: Vec::new(),
            cache: CacheSettings {
                bytes: 256 << 20,
                page_bytes: 1 << 20,
                is_direct: false,
                prefetch_pages: 4,
                threads: 2,
            },
        };
        let mut builder =
            Builder { icf, base, draft: None, has_programs: false, global: BTreeMap::new() };
        syntax::parse(text)?.iter().try_for_each(|directive| builder.add(directive))?;
        builder.end_section()?;
        builder.check_cache()?;
        builder.global.clear();
        syntax::parse(options)?.iter().try_for_each(|directive| builder.add(directive))?;
        Ok(builder.icf)
    }
}
