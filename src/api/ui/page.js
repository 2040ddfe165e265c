// Displays the events of /ui/events. Data from the cluster is inserted as text, never as markup.
"use strict";

const WINDOW_MS = 120000; // what a line shows
const LEAST_BYTES = 65536; // the smallest full scale: a few bytes must not look like a peak
const PATIENCE_MS = 4000; // after this long without an event the page is marked as outdated
const RETRY_MS = 2000;

const at = (id) => document.getElementById(id);
const events = new URL("events", document.querySelector("script[src]").src);
const lines = new Map(); // member -> [{t, value}]
const rows = new Map(); // member -> its cells
const ruler = document.createElement("canvas").getContext("2d");
let heardAt = 0;
let announced = "";

// Children are nodes or texts; empty ones are left out.
function make(tag, name, ...children) {
  const node = document.createElement(tag);
  if (name) node.className = name;
  node.append(...children.filter(Boolean));
  return node;
}

function drawn(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  node.append(...children.filter(Boolean));
  return node;
}

// Makes the children of a node equal to these. Only differences are written, so that a selection is kept.
function update(node, ...children) {
  const wanted = children.filter(Boolean);
  while (node.childNodes.length > wanted.length) node.lastChild.remove();
  wanted.forEach((child, index) => {
    const old = node.childNodes[index];
    if (!old) return node.append(child);
    if (old.nodeName !== child.nodeName) return old.replaceWith(child);
    if (old.nodeType === Node.TEXT_NODE) return say(old, child.data);
    for (const name of old.getAttributeNames()) if (!child.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of child.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    update(old, ...child.childNodes);
  });
}

// Escapes control characters and bidirectional overrides, which the name of a role or a database may contain.
function visible(_, value) {
  const escape = (special) => `\\u${special.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return typeof value === "string" ? value.replace(/(?!\n)[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu, escape) : value;
}

// Writes only what changed, so that nothing is read aloud again for nothing.
function say(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

function bytes(value) {
  if (typeof value !== "number") return "–";
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${units[unit]}`;
}

function seconds(ms) {
  if (ms >= 172800000) return `${Math.floor(ms / 86400000)} days`;
  if (ms >= 5400000) return `${Math.floor(ms / 3600000)} h`;
  if (ms >= 90000) return `${Math.floor(ms / 60000)} min`;
  return `${(ms / 1000).toFixed(ms < 10000 ? 1 : 0)} s`;
}

function position(lsn) {
  const parts = /^([0-9A-F]+)\/([0-9A-F]+)$/i.exec(lsn || "");
  return parts ? parseInt(parts[1], 16) * 4294967296 + parseInt(parts[2], 16) : null;
}

const utc = (time) => `${new Date(time).toISOString().slice(0, 19).replace("T", " ")} UTC`;
const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const note = (text) => text && make("span", "note", text);
const statement = ({ code, member, message }) =>
  member ? `${member}${code === "member-unreachable" ? "" : ":"} ${message}` : message;
const conditionOf = (status, ...codes) => status.conditions.find((condition) => codes.includes(condition.code));
const isStandbyCluster = ({ status }) => status.is_standby_cluster;

// The primary or standby leader, if it is known to serve clients.
function leaderOf(status) {
  if (!status.is_current || conditionOf(status, "no-primary")) return undefined;
  return status.members.find((member) => ["primary", "standby leader"].includes(member.role));
}

function roleOf(member, status) {
  if (member.role === "witness") return "witness";
  const words = { "sync standby": "synchronous standby", standby: "asynchronous standby" };
  if (!status.is_current) return `last known as ${words[member.role] ? "standby" : member.role}`;
  return member.state === "streaming" ? words[member.role] || member.role : member.role.replace("sync ", "");
}

// Severity -> its word and its class.
const SEVERITIES = {
  ok: ["Healthy", "good"],
  unknown: ["Unknown", "unknown"],
  warning: ["Degraded", "warn"],
  critical: ["Critical", "bad"],
};

// Screen readers are told only when the topic changes, because many messages contain a counter.
function showHeadline(severity, text, topic) {
  const [word, mood] = SEVERITIES[severity];
  const line = `${word}: ${text}.`;
  at("verdict").className = `verdict ${mood}`;
  say(at("headline"), line);
  document.title = `${at("scope").textContent}: ${line}`;
  if (announced !== word + topic) say(at("announcement"), line);
  announced = word + topic;
}

function showHealth({ status, explain }) {
  const [worst] = status.conditions;
  const writes = status.writes.summary;
  showHeadline(status.status, worst ? statement(worst) : writes, worst ? worst.code + worst.member : writes);
  const item = (condition) =>
    make("li", "", condition !== worst && `${SEVERITIES[condition.severity][0]}: ${statement(condition)}.`,
      make("span", "note", `Hint: ${condition.hint} `, make("code", "", `(${condition.code})`)));
  update(at("conditions"), ...status.conditions.map(item));
  const isSaid = !worst || !status.is_current || status.conditions.some(({ message }) => message === writes);
  const progress = (explain.procedures || []).map((procedure) => `In progress: ${procedure}.`);
  say(at("reason"), [...(isSaid ? [] : [`${writes}.`]), ...progress].join(" "));
}

function showConnect({ status }) {
  at("route").onchange = at("driver").onchange = () => showConnect({ status });
  for (const option of at("route").options) option.disabled = !status.connect[option.value];
  const wanted = status.connect[at("route").value] ? at("route").value : "read_only";
  const route = status.connect[wanted];
  if (route) at("route").value = wanted;
  const text = route?.strings[at("driver").value] || "";
  const isProxied = route?.selection === "proxy";
  const path = route?.is_virtual_ip ? "Through the virtual IP" : isProxied ? "Through the proxies" : "Directly to PostgreSQL";
  say(at("path"), route ? path : "–");
  update(at("url"), ...text.split(/(?<=[,&?;@])/).map((part) => make("span", "", part, make("wbr"))));
  at("url").hidden = at("copy").hidden = !text;
  at("authority").hidden = !route?.sslmode.startsWith("verify");
  update(
    at("connect"),
    status.writes.status !== "ok" && make("span", `note ${SEVERITIES[status.writes.status][1]}`,
      status.writes.cause || (status.is_current ? status.writes.summary : "This node knows of no primary.")),
    note(route && !text && "This driver cannot choose among several servers; it needs the proxy."),
    note(status.is_standby_cluster && "A standby cluster accepts no writes."),
    note(route?.is_virtual_ip && status.vip && `${status.vip}.`),
  );
}

// A statement with a mark, so that its meaning does not depend on color.
function fact(mood, text, detail) {
  const mark = make("span", `mark ${mood}`, { good: "✓", warn: "!", bad: "✕", unknown: "?" }[mood]);
  mark.setAttribute("aria-hidden", "true");
  return make("li", "", mark, make("div", "", text, note(detail)));
}

function commitsFact(word) {
  const { explain, status } = word;
  const { summary } = status.durability;
  const risks = ["commits-not-replicated", "weak-synchronous-commit", "commits-cancelable", "unsafe-writes", "duplicate-standby-name", "wal-damaged"];
  const risk = conditionOf(status, ...risks);
  if (risk) return fact("bad", "Commits could be lost", statement(risk));
  if (isStandbyCluster(word)) return fact("warn", "A promotion could lose commits", "a standby cluster is asynchronous");
  if (!leaderOf(status) || conditionOf(status, "not-measured")) return fact("unknown", "Unknown whether commits could be lost");
  if (!explain.sync?.quorums.at(-1)?.count) return fact("warn", "Commits could be lost", summary);
  return fact("good", "No acknowledged commit is lost if the primary fails", summary);
}

function showSurvive(word) {
  const { status } = word;
  const reachable = status.members.filter((member) => member.state !== "unreachable");
  const [safe, fatal, open] = [true, false, null].map((answer) =>
    reachable.filter((member) => member.loss_is_survived === answer).map((member) => member.name));
  let [mood, figure] = ["unknown", "Unknown"];
  if (safe.length > 0 && safe.length === reachable.length) [mood, figure] = ["", "Loss of any one member"];
  else if (fatal.length > 0) [mood, figure] = ["warn", safe.length || open.length ? "Only some failures" : "No failure is tolerated"];
  const site = ({ name, loss_is_survived: isSurvived, may_lose_commits: mayLose, outage }) => {
    if (isSurvived === null) return fact("unknown", `Loss of site ${name}: unknown`);
    const loss = mayLose && "commits could be lost";
    if (isSurvived) return fact(mayLose ? "warn" : "good", `Loss of site ${name}: survived`, loss);
    return fact("bad", `Loss of site ${name}: outage`, [outage, loss].filter(Boolean).join("; "));
  };
  const leader = leaderOf(status);
  const time = leader?.loss_is_survived && status.failover_time;
  const isTimed = time && status.failover_ms !== null;
  const facts = [
    fatal.length > 0 && fact("bad", `Loss of ${fatal.join(" or ")}: outage`),
    mood && safe.length > 0 && fact("good", `Loss of ${safe.join(" or ")}: survived`),
    open.length > 0 && fact("unknown", "Failover cannot be predicted", status.failover.cause || status.failover.summary),
    ...status.sites.map(site),
    commitsFact(word),
    time && fact(!isTimed ? "unknown" : conditionOf(status, "failover-slow") ? "warn" : "good", "Expected failover time", time),
  ];
  update(at("survive"), make("p", `figure ${mood}`, figure), make("ul", "facts", ...facts));
}

// Only the part of the bar that is known to be recoverable is solid.
function windowPicture(backups, now, { isCut, hasEarlierGap, isDamaged }) {
  const { recoverable_from_ms: from, last_backup_ms: last, tested_ms: tested } = backups;
  const start = Math.min(from ?? last, tested ?? last);
  const left = hasEarlierGap ? 20 : 2;
  const x = (time) => `${(left + ((98 - left) * (time - start)) / Math.max(1, now - start)).toFixed(1)}%`;
  const bar = (kind, x1, x2) => drawn("line", { class: kind, x1, x2, y1: 24, y2: 24 });
  const marker = (time, y, sign) => drawn("text", { class: "marker", x: x(time), y }, sign);
  const label = `Recovery window from ${from === null ? "an unknown time" : utc(from)} to ${isCut ? "an unknown time" : "now"}`;
  return drawn(
    "svg",
    { class: "window", height: 66, role: "img", "aria-label": label + (hasEarlierGap || isDamaged ? ", with gaps" : "") },
    bar("track", "2%", "98%"),
    hasEarlierGap && bar("broken warn", "2%", "16%"),
    from !== null && bar(isDamaged ? "broken warn" : "good", x(from), x(isCut ? last : now)),
    isCut && bar("broken bad", x(last), x(now)),
    marker(last, 14, "▼"),
    tested !== null && marker(tested, 42, "△"),
    drawn("text", { x: hasEarlierGap ? x(start) : 0, y: 62 }, `${seconds(now - start)} ago`),
    drawn("text", { x: "100%", y: 62, "text-anchor": "end" }, isCut ? "end unknown" : "now"),
  );
}

function showRestore(word) {
  const { status } = word;
  const { backups } = status;
  const cut = conditionOf(status, "archive-incomplete", "archive-failing", "archiving-ceased", "backup-suspended");
  const earlierGap = conditionOf(status, "recovery-window-shortened");
  const damage = conditionOf(status, "backup-damaged");
  const other = conditionOf(status, "restore-test-failed", "repository-unusable", "backup-failed", "backup-missing");
  const problems = [cut, earlierGap, damage, other].map(
    (it) => it && make("span", `note ${SEVERITIES[it.severity][1]}`, statement(it)));
  const show = (mood, figure, ...body) =>
    update(at("restore"), make("p", `figure ${mood}`, figure), ...body, ...problems,
      note(!cut && !isStandbyCluster(word) && status.archive !== "unknown" && `${capital(status.archive)}.`));

  if (isStandbyCluster(word)) return show("", "No backups here", note("A standby cluster takes no backups."));
  // Only a running primary reports the repository and the archiver.
  if (status.archive === "unknown") return show("unknown", "Unknown", note("No primary reports the state of the backups."));
  if (!backups) return show("warn", "No backups are configured", note("Backups taken by other tools are not shown."));
  if (!backups.is_read) return show("unknown", "Unknown", note("The repository has not been read."));
  const { recoverable_from_ms: from, last_backup_ms: last, tested_ms: tested } = backups;
  if (last === null) return show("warn", "No usable backup");
  const now = Math.max(Date.now(), last, tested);
  const entry = (term, value) => [make("dt", "", term), make("dd", "", value)];
  const isCut = Boolean(cut) || from === null;
  const mood = isCut || other?.severity === "critical" ? "bad" : earlierGap || damage ? "warn" : "";
  show(
    mood,
    isCut ? "Not up to the present" : `${seconds(now - from)} back${earlierGap || damage ? ", with gaps" : ""}`,
    windowPicture(backups, now, { isCut, hasEarlierGap: earlierGap, isDamaged: damage }),
    make("dl", "", ...entry("Earliest time", from === null ? "unknown" : utc(from)), ...entry("▼ Last backup", utc(last)),
      ...entry("△ Restore test", tested === null ? "none has passed" : utc(tested))),
    note(backups.summary.includes(" | ") && `Both repositories: ${backups.summary}.`),
  );
}

// The boxes of the topology, each after its parent. The first one stands for the source of the writes.
function topologyBoxes(word) {
  const { status, cluster } = word;
  const leader = leaderOf(status);
  const root = { depth: 0, kind: "source", lines: ["Clients", "read and write"] };
  if (status.vip_address) root.lines = [status.vip_address, "virtual IP", status.vip.replace(`${status.vip_address} is `, "")];
  if (isStandbyCluster(word)) root.lines = ["Upstream cluster", leader?.state === "streaming" ? "asynchronous" : "not streaming"];
  const outage = conditionOf(status, "commits-blocked", "read-only", "connections-exhausted", "vip-unassigned")?.code;
  const problem = leader ? outage : status.is_current ? "no primary" : "no known primary";
  if (problem) Object.assign(root, { kind: "source bad", lines: [root.lines[0], problem] });
  const streaming = status.members.filter((member) => member !== leader && member.state === "streaming");
  // A standby follows the leader while the member in its replicatefrom tag is not available.
  const upstream = (member) => {
    const name = cluster.members.find((it) => it.name === member.name)?.tags?.replicatefrom;
    return streaming.find((it) => it !== member && it.name === name) || leader;
  };
  const boxes = [root];
  const add = (member, depth, parent) => {
    const moods = { running: "", streaming: "", unknown: "absent unknown", unreachable: "absent bad", crashed: "bad" };
    const isIdle = member.state === "running" && member !== leader && member.role !== "witness";
    let state = member.role === "witness" && member.state === "running" ? "votes, holds no data" : member.state;
    if (streaming.includes(member)) state = `streaming, lag ${member.lag === null ? "unknown" : bytes(member.lag)}`;
    if (isIdle) state = member.role === "primary" ? "accepts no writes" : "not streaming";
    const isOff = member.is_drained && member.state === "unreachable";
    if (member.is_drained) state = isOff ? "drained" : `drained, ${state}`;
    const kind = member === leader ? "leader" : isIdle ? "warn" : (moods[isOff ? "unknown" : member.state] ?? "warn");
    const box = { member, depth, parent, kind, lines: [member.name, roleOf(member, status), state] };
    boxes.push(box);
    if (parent) for (const child of streaming) if (upstream(child) === member) add(child, depth + 1, box);
  };
  if (leader) add(leader, 1, root);
  const others = status.members.filter((member) => !boxes.some((box) => box.member === member));
  others.forEach((member) => add(member, ["primary", "standby leader"].includes(member.role) ? 1 : 2));
  return boxes;
}

// Shortens a text in its middle, because long names often differ only at their end.
function fit(text, isName, width) {
  ruler.font = `${isName ? "600 15px" : "13px"} ${getComputedStyle(document.body).fontFamily}`;
  let short = text;
  for (let keep = text.length >> 1; keep > 1 && ruler.measureText(short).width > width; keep -= 1) {
    short = `${text.slice(0, keep)}…${text.slice(-keep)}`;
  }
  return short;
}

// A tree from left to right with one band for each site; on a narrow screen, an indented list.
function showTopology(word) {
  const [HEIGHT, ROW, INDENT, PAD, CAPTION] = [70, 82, 24, 12, 30];
  const boxes = topologyBoxes(word);
  const [root, ...members] = boxes;
  const width = at("topology").clientWidth;
  const columns = Math.max(3, ...boxes.map((box) => box.depth + 1));
  const gap = width / columns > 320 ? 112 : 56;
  const pitch = (width - PAD + gap) / columns;
  const isList = pitch - gap < 190;
  const bands = [];
  let y = isList ? ROW : 1;
  for (const site of new Set(members.map((box) => box.member.site))) {
    const own = members.filter((box) => box.member.site === site);
    const peers = (box) => own.filter((other) => isList || other.depth === box.depth);
    const count = Math.max(...own.map((box) => peers(box).length));
    const top = y + (site ? CAPTION : 0);
    for (const box of own) box.y = top + ROW * (peers(box).indexOf(box) + (count - peers(box).length) / 2);
    const x = isList ? 1 : pitch - PAD;
    const bottom = top + count * ROW;
    if (site) {
      bands.push(drawn("rect", { class: "site", x, y, width: width - x - 1, height: bottom - y, rx: 12 }),
        drawn("text", { x: width - PAD - 2, y: y + 20, "text-anchor": "end" }, `Site ${site}`));
    }
    y = bottom + (site ? PAD : 0);
  }
  root.y = isList ? 1 : (members[0]?.y ?? 1);
  for (const box of boxes) {
    box.x = 1 + box.depth * (isList ? INDENT : pitch);
    box.width = isList ? width - box.x - PAD : pitch - gap - 2;
  }
  const edge = ({ parent, member, x, y }) => {
    const [fromX, fromY, toY] = [parent.x + parent.width, parent.y + HEIGHT / 2, y + HEIGHT / 2];
    const start = isList ? `M${parent.x + INDENT / 2} ${parent.y + HEIGHT}` : `M${fromX} ${fromY}H${fromX + gap / 2}`;
    const kind = { "sync standby": "sync", primary: "" }[member.role] ?? "async";
    return drawn("g", { class: `edge ${kind}` }, drawn("path", { d: `${start}V${toY}H${x - 6}` }),
      drawn("polygon", { points: `${x},${toY} ${x - 8},${toY - 5} ${x - 8},${toY + 5}` }));
  };
  const shape = (box) => {
    const top = 50 - 9 * box.lines.length;
    return drawn("g", { class: `box ${box.kind}`, transform: `translate(${box.x} ${box.y})` },
      drawn("title", {}, box.lines[0]),
      drawn("rect", { width: box.width, height: HEIGHT, rx: 8 }),
      ...box.lines.map((text, index) =>
        drawn("text", { x: PAD, y: top + 18 * index }, fit(text, index === 0, box.width - 2 * PAD))));
  };
  const label = boxes.map(({ lines, member }) => [...lines, member?.site].filter(Boolean).join(", ")).join("; ");
  // A synchronous edge is drawn last, because edges share their first part.
  const edges = members.filter((box) => box.parent).map(edge);
  edges.sort((one, other) => one.classList.contains("sync") - other.classList.contains("sync"));
  update(at("topology"),
    drawn("svg", { height: Math.max(y, ROW) - 10, role: "img", "aria-label": label }, ...bands, ...edges, ...boxes.map(shape)));
}

function showAgreement({ explain, cluster, status }) {
  const primary = explain.primary && explain.members.find((member) => member.name === explain.primary.name);
  const ttl = explain.ttl_ms || 1;
  let left = 0;
  if (explain.lease.held) {
    left = explain.lease.remaining_ms;
    say(at("lease"), `${seconds(left)} left`);
    say(at("lease-note"), `of ${seconds(ttl)}; clients may ${explain.lease.gate_open ? "" : "not yet "}write`);
  } else if (explain.trouble && !cluster.pause) {
    say(at("lease"), "expired");
    say(at("lease-note"), `no majority to renew it; ttl ${seconds(ttl)}`);
  } else if (primary && primary.name !== explain.name && primary.seen_ms !== undefined) {
    left = Math.max(0, ttl - primary.seen_ms);
    say(at("lease"), left > 0 ? `${seconds(left)} at most` : "expired");
    say(at("lease-note"), `${primary.name} last reported ${seconds(primary.seen_ms)} ago; ttl ${seconds(ttl)}`);
  } else {
    say(at("lease"), "none");
    say(at("lease-note"), `ttl ${seconds(ttl)}`);
  }
  at("lease-bar").style.width = `${Math.min(100, (100 * left) / ttl)}%`;

  const raft = explain.raft;
  say(at("raft"), status.is_current ? raft.leader || "none" : "unknown");
  const contact = raft.leading ? "this node" : `last answered ${seconds(explain.leader_contact_ms)} ago`;
  say(at("raft-note"), `term ${raft.term}, ${raft.voters.length} voters, ${contact}`);

  say(at("pause"), cluster.pause ? "paused" : "no");
  at("pause").classList.toggle("warn", Boolean(cluster.pause));
  const planned = cluster.scheduled_switchover;
  say(
    at("pause-note"),
    cluster.pause ? "no automatic failover" : planned ? `switchover at ${planned.at}` : "automatic failover is enabled",
  );
}

function newRow(member) {
  const row = make("tr");
  const name = make("th");
  name.scope = "row";
  const link = make("a", "", member.name);
  name.append(link, make("span", "role"));
  const spark = drawn("svg", { class: "lag", viewBox: "0 0 200 36", preserveAspectRatio: "none", role: "img" });
  spark.append(
    drawn("line", { class: "base", x1: 0, x2: 200, y1: 35.5, y2: 35.5 }),
    drawn("path", { class: "area" }),
    drawn("path", { class: "line" }),
  );
  const cell = (kind, label) => {
    const td = make("td", kind);
    if (label) td.dataset.label = label;
    row.append(td);
    return td;
  };
  row.append(name);
  const state = cell("");
  const usage = make("span", "note usage");
  state.append(make("span", "state"), make("span", "note"), usage);
  const timeline = cell("number", "Timeline");
  const received = cell("number", "Receive lag");
  const replayed = cell("number", "Replay lag");
  cell("spark").append(spark);
  const may = cell("verdict-cell", "Promotable");
  may.append(make("span", "yes-no"), make("span", "note"));
  return { row, link, role: name.lastChild, state, usage, timeline, received, replayed, spark, may };
}

// A link to the same page of another node, if its address is one of the web.
function pageOf(member) {
  try {
    const url = new URL(member.api_url);
    return /^https?:$/.test(url.protocol) ? new URL("/ui", url).href : null;
  } catch {
    return null;
  }
}

function showMember(member, listed, status, primary, now) {
  let cells = rows.get(member.name);
  if (!cells) {
    cells = newRow(member);
    rows.set(member.name, cells);
  }
  const page = pageOf(member);
  if (page && cells.link.getAttribute("href") !== page) cells.link.href = page;
  const isPrimary = member.name === primary;
  const health = status.members.find((it) => it.name === member.name);
  say(cells.role, roleOf(health, status));
  cells.role.classList.toggle("primary", isPrimary);
  cells.row.classList.toggle("absent", !member.present);

  const state = listed ? listed.state : member.witness && member.present ? "voting" : health.state;
  const [word, note] = cells.state.children;
  say(word, state);
  word.classList.toggle("bad", !member.present || state === "crashed");
  word.classList.toggle("warn", member.present && !["running", "streaming", "voting", "crashed"].includes(state));
  const pending = listed && listed.pending_restart ? "restart pending" : "";
  const silent = !member.present && member.seen_ms !== undefined ? `for ${seconds(member.seen_ms)}` : "";
  say(note, [silent, member.present ? member.activity : "", pending].filter(Boolean).join("; "));

  const { connections, disk } = health;
  const usage = [
    connections && `${connections.used} of ${connections.limit} connections`,
    disk && `${bytes(disk.limit - disk.used)} free`,
  ];
  say(cells.usage, usage.filter(Boolean).join("\n"));

  say(cells.timeline, member.timeline === undefined ? "–" : String(member.timeline));
  const lag = (key) => (listed && typeof listed[key] === "number" ? listed[key] : null);
  // A member that changes its role starts a new line: the two mean different things.
  const line = (isPrimary === cells.wasPrimary && lines.get(member.name)) || [];
  cells.wasPrimary = isPrimary;
  let value = null;
  if (isPrimary) {
    const lsn = member.present ? position(member.lsn) : null;
    const before = line.findLast((point) => now - point.t > 900);
    if (lsn !== null && before && before.lsn !== undefined && before.lsn !== null) {
      value = Math.max(0, ((lsn - before.lsn) * 1000) / (now - before.t));
    }
    line.push({ t: now, value, lsn });
    say(cells.received, "");
    say(cells.replayed, value === null ? "" : `${bytes(value)}/s`);
  } else {
    value = lag("replay_lag");
    line.push({ t: now, value });
    say(cells.received, bytes(lag("receive_lag")));
    say(cells.replayed, bytes(value));
  }
  cells.replayed.dataset.label = isPrimary ? "Writes" : "Replay lag";
  while (line.length && now - line[0].t > WINDOW_MS + 2000) line.shift();
  lines.set(member.name, line);
  const what = isPrimary ? "writes" : "is behind by";
  cells.spark.setAttribute("aria-label", value === null ? "unknown" : `${member.name} ${what} ${bytes(value)}`);

  const [verdict, why] = cells.may.children;
  const unknown = member.may_promote === null || member.may_promote === undefined;
  say(verdict, isPrimary ? "–" : unknown ? "unknown" : member.may_promote ? "yes" : "no");
  verdict.classList.toggle("warn", !isPrimary && !member.witness && member.may_promote === false);
  say(why, isPrimary || member.may_promote ? "" : member.why_not || member.unfit_reason || "");
  return cells.row;
}

function showMembers({ explain, cluster, status }, now) {
  // Without a majority nobody renews the lease of the last primary.
  const primary = (!explain.trouble || cluster.pause) && explain.primary && explain.primary.name;
  const listed = new Map(cluster.members.map((member) => [member.name, member]));
  const known = new Set(explain.members.map((member) => member.name));
  for (const [name, cells] of rows) {
    if (known.has(name)) continue;
    cells.row.remove();
    rows.delete(name);
    lines.delete(name);
  }
  explain.members.forEach((member, index) => {
    const row = showMember(member, listed.get(member.name), status, primary, now);
    const body = at("members");
    if (body.children[index] !== row) body.insertBefore(row, body.children[index] || null);
  });
}

function draw() {
  const now = performance.now();
  const highest = (line) => line.reduce((most, point) => Math.max(most, point.value || 0), LEAST_BYTES);
  let most = LEAST_BYTES;
  for (const [name, line] of lines) if (!rows.get(name).wasPrimary) most = Math.max(most, highest(line));
  for (const [name, cells] of rows) {
    const line = lines.get(name) || [];
    const full = cells.wasPrimary ? highest(line) : most;
    let path = "";
    let area = "";
    let open = null;
    const close = (x) => {
      if (open !== null) area += `L${x} 36Z`;
      open = null;
    };
    let x = 0;
    for (const point of line) {
      if (point.value === null) {
        close(x);
        continue;
      }
      x = (200 * (1 - (now - point.t) / WINDOW_MS)).toFixed(2);
      const y = (34.5 - (32 * point.value) / full).toFixed(2);
      path += `${open === null ? "M" : "L"}${x} ${y}`;
      area += open === null ? `M${x} 36L${x} ${y}` : `L${x} ${y}`;
      open = x;
    }
    close(x);
    cells.spark.children[1].setAttribute("d", area);
    cells.spark.children[2].setAttribute("d", path);
  }
}

function showChanges({ changes = [], omitted_changes: omitted, events }) {
  const when = (entry) => make("div", "quiet", make("time", "", utc(entry.at)), note(`epoch ${entry.epoch}`));
  const value = (term, mood, text) => make("div", "", note(term), make("span", mood, text));
  // The pause is an upper bound, so it is rounded up.
  const pause = (ms) => (ms === null ? "not measured" : `up to ${(Math.ceil(ms / 100) / 10).toFixed(1)} s`);
  const record = (change) =>
    make("li", "", when(change),
      make("div", "", make("b", "", capital(change.title)), note(`Cause: ${change.cause}`)),
      value("Writes paused", change.pause_ms === null ? "unknown" : "", pause(change.pause_ms)),
      value("Acknowledged commits", ...(change.may_lose_commits ? ["bad", "may have been lost"] : ["good", "none lost"])));
  const none = changes.length === 0 && make("li", "quiet empty", "No change of primary is recorded.");
  const more = omitted > 0 && make("li", "quiet empty", `${omitted} more are not shown; see matriarch history.`);
  update(at("changes"), none, ...changes.map(record).reverse(), more);
  const event = (entry) => make("li", "", when(entry), make("div", "", make("b", "", entry.rule), note(entry.reason)));
  update(at("history"), ...events.map(event).reverse());
}

function show(word) {
  heardAt = performance.now();
  if (word.starting) {
    say(at("scope"), word.starting.patroni.scope);
    return showOutdated(`${word.starting.patroni.name} is starting`);
  }
  document.querySelector("main").classList.remove("stale");
  const { explain } = word;
  say(at("scope"), explain.scope);
  const count = explain.members.length;
  const members = `${count} member${count === 1 ? "" : "s"}`;
  say(at("about"), `${members}, epoch ${explain.epoch}. As known to ${explain.name}.`);
  say(at("version"), `Matriarch ${word.version}`);
  showHealth(word);
  showConnect(word);
  showSurvive(word);
  showRestore(word);
  showTopology(word);
  showMembers(word, heardAt);
  showChanges(explain);
  showAgreement(word);
  draw();
}

function showOutdated(why) {
  document.querySelector("main").classList.add("stale");
  showHeadline("unknown", why, why);
  update(at("conditions"));
  say(at("reason"), "The information below is not current.");
}

function tellLink() {
  const age = performance.now() - heardAt;
  const lost = heardAt > 0 && age > PATIENCE_MS;
  at("link").className = `link ${lost ? "lost" : heardAt > 0 ? "live" : ""}`;
  say(at("link-text"), lost ? `no update for ${seconds(age)}` : heardAt > 0 ? "live" : "connecting");
  if (lost) showOutdated("this node sends no updates");
}

function listen() {
  const source = new EventSource(events);
  source.onmessage = (message) => {
    show(JSON.parse(message.data, visible));
    tellLink();
  };
  // The browser tries again by itself, except after an answer that is no stream.
  source.onerror = () => {
    if (source.readyState !== EventSource.CLOSED) return;
    setTimeout(listen, RETRY_MS);
  };
}

// navigator.clipboard does not exist on a page that is served without TLS.
at("copy").onclick = () => {
  getSelection().selectAllChildren(at("url"));
  if (document.execCommand("copy")) say(at("copy"), "Copied");
  setTimeout(() => say(at("copy"), "Copy"), 2000);
};
setInterval(tellLink, 500);
if (!matchMedia("(prefers-reduced-motion: reduce)").matches) {
  const turn = () => {
    draw();
    setTimeout(() => requestAnimationFrame(turn), 100);
  };
  requestAnimationFrame(turn);
}
listen();
