// The node view: its state and controls first, then what it gives and takes, and its swarm.
import { html, nothing } from './vendor/lit-html.js';
import { promptOf } from './prompt.js';
import { detailOf, textOf } from './answers.js';
import { chooser, openChooser, outcome } from './controls.js';
import { invitation, inviteButton } from './invite.js';
import { limits, pausingLimits } from './limits.js';
import { nodesOf } from './peers.js';
import { poster } from './picture.js';
import { activity, chart } from './plots.js';
import { smoothed } from './series.js';
import { runView } from './training.js';
import {
  amount,
  bar,
  bytes,
  count,
  number,
  options,
  percent,
  plain,
  reward,
  row,
  seconds,
  sentence,
  withCommands,
} from './words.js';

const COLOURS = {
  working: 'ok',
  waiting: 'ok',
  resting: 'ok',
  degraded: 'bad',
  'no answer': 'bad',
  'not a member': 'bad',
};
const ROLES = { learner: 'Ready to train the model.', relay: 'Connecting other nodes.' };
const STATES = {
  starting: 'Loading the model.',
  joining: 'Looking for the swarm.',
  draining: 'Finishing its work before it stops.',
  stopping: 'Stopping.',
  degraded: 'A part of this node has failed.',
};
const USES = {
  used: ['ok', 'Your work is used.'],
  unused: ['bad', 'Your work is not being used.'],
  pending: ['dim', 'Your results are on their way.'],
};
const HELPER = {
  offered: 'You offer to do a part of the training. The founder has not accepted that yet.',
  accepted: 'You are a helper: your computer does a part of the training when that is needed.',
  barred: 'Your part of the training failed its checks, so your computer only generates.',
  revoked: 'The founder no longer accepts your help with the training.',
};
const ipfsQuestion = ({ command }) =>
  "Search the public IPFS network? Computers of strangers there then see this machine's IP address. Your node goes on " +
  `using that network to meet members, until you run: ${command} invite --no-ipfs`;
const PAUSES = [
  ['1h', 'For an hour'],
  ['2h', 'For 2 hours'],
  ['until 8:00', 'Until 8:00'],
  ['', 'Until I resume'],
];
const SCREENING = 'Some are spares, which take the place of groups that teach the model nothing.';
const leaving = ({ command }) =>
  `The node stops. To start it again: ${command} run\n` +
  `If it is a service, it starts again with the machine. To prevent that: ${command} service remove`;

export const overview = (state, actions) => html`
  ${header(state, actions)}
  <div class="cards">${help(state)}${usage(state)}</div>
  <div class="cards">
    <div>${progress(state)}${example(state.example)}</div>
    <div>${achievement(state)}${contribution(state)}${limits(state, actions)}</div>
  </div>
  ${activity(state, actions)}${otherSwarm(state, actions)}
`;

const rests = ({ now, reasons }) => now === 'paused' && reasons.includes('not_needed');
const lacksLeader = ({ swarm, state }) => Boolean(swarm.no_leader) && (state.now === 'working' || rests(state));

function doing({ node, swarm, state }) {
  if (lacksLeader({ swarm, state })) return sentence(swarm.no_leader);
  if (state.why && state.now !== 'degraded') return sentence(state.why);
  return (
    STATES[state.now] ??
    (swarm.role === 'leader' ? 'Leading the training.' : (ROLES[node.role] ?? 'Letting the model practise its task.'))
  );
}

export function stateWord({ status, problem: silence }) {
  if (silence) return 'no answer';
  if (status.state.reasons.includes('not_member')) return 'not a member';
  if (lacksLeader(status)) return 'no leader';
  if (rests(status.state)) return 'resting';
  return status.state.is_idle ? 'waiting' : status.state.now;
}

/** The node's own words give the end of the owner's pause and of the working hours. */
function resumption({ reasons, until }) {
  if (!until || !reasons.includes('traffic')) return '';
  const format = { weekday: 'long', day: 'numeric', month: 'long', hour: '2-digit', minute: '2-digit' };
  return `It resumes on ${new Date(until).toLocaleString('en-GB', format)}.`;
}

function pauseButton(state, actions) {
  const isPaused = state.status.state.reasons.includes('user');
  const click = () => (isPaused ? actions.send('resume') : openChooser('pause', actions));
  return html`
    <button id="pause" class="primary" @click=${click}>${isPaused ? 'Resume' : 'Pause'}</button>
    ${chooser(state, {
      control: 'pause',
      title: 'Pause',
      text: 'The node frees its memory, and resumes by itself at the end.',
      presets: PAUSES,
      example: '45m or until 22:00',
      verb: 'Pause',
      save: (time) => actions.send('pause', { time }),
    })}
  `;
}

function header(state, actions) {
  const { status, recipe, problem: silence } = state;
  const word = stateWord(state);
  const [useColour, useText] = (!silence && !lacksLeader(status) && USES[status.given.use]) || [];
  return html`
    <section>
      <div class="toolbar">
        <h1 id="state" aria-live="polite" class=${COLOURS[word] ?? 'warn'}><span>${word}</span></h1>
        <div class="buttons">${pauseButton(state, actions)}${inviteButton(state, actions)}</div>
      </div>
      <p class="doing">
        <strong id="use" class=${useColour ?? nothing}>${useText}</strong>
        <span id="why"
          >${silence ? 'What the node does now is not known.' : `${doing(status)} ${resumption(status.state)}`}</span
        >
      </p>
      ${outcome(state, 'resume')}${pausingLimits(state, actions)}
      ${recipe?.title ? html`<p id="task" class="dim">The swarm's task: ${recipe.title}</p>` : nothing}
      ${status.given.checked ? probation(...status.given.checked) : nothing}
      ${status.given.helper ? html`<p id="helper" class="dim">${HELPER[status.given.helper]}</p>` : nothing}
      ${status.health.map(problem)}${invitation(state, actions)}
    </section>
  `;
}

const probation = (checked, needed) => html`
  <p id="probation" class="dim">
    Your computer is new here: ${checked} of its first ${needed} pieces of work are checked. After that, it works at
    full speed.
  </p>
`;

const problem = ({ level, message, fix }) => html`
  <div class="problem">
    <strong class=${level === 'error' ? 'bad' : 'warn'}>${level}:</strong>
    ${message} ${fix ? html`<div class="dim">What to do: ${withCommands(fix)}</div>` : nothing}
  </div>
`;

const fact = (label, value, note, share = null) => html`
  <div>
    <span class="dim">${label}</span>
    <strong>${value}</strong>
    ${share === null ? nothing : bar(share, 1, label)}
    <span class="dim">${note}</span>
  </div>
`;

function help({ status: { given, rates } }) {
  const [place, numNodes] = given.rank ?? [];
  return html`
    <section id="help">
      <h2>Does it help?</h2>
      <div class="facts">
        ${fact('Your total', number(given.run_groups), 'tasks trained on')}
        ${fact('Your rank', place ? `#${number(place)}` : '-', place ? `of ${count(numNodes, 'computer')}` : 'none yet')}
        ${fact('Speed', number(Math.round(rates.rollout_tokens_per_s)), 'tokens a second')}
      </div>
    </section>
  `;
}

function usage({ usage: used, status: { given, rates } }) {
  const gpu = (card) => [
    fact(
      card.name,
      percent(card.busy_share),
      card.total_memory_bytes ? `${bytes(card.memory_bytes)} of ${bytes(card.total_memory_bytes)}` : '',
      card.busy_share,
    ),
    card.watts === null ? nothing : fact('Its power', `${Math.round(card.watts)} W`, 'for all programs'),
  ];
  const memoryShare = used ? used.memory_bytes / used.total_memory_bytes : 0;
  return html`
    <section id="usage">
      <h2>What does it cost?</h2>
      <div class="facts">
        ${used?.gpus.map(gpu)}
        ${fact('Processor', percent(used?.cpu_share), used ? `of ${count(used.num_cpus, 'thread')}` : 'measuring', used?.cpu_share ?? 0)}
        ${fact('Memory', bytes(used?.memory_bytes), used ? `of ${bytes(used.total_memory_bytes)}` : 'measuring', memoryShare)}
        ${fact('Traffic today', bytes(given.today_bytes), `now ${amount(rates.down_bytes_per_s + rates.up_bytes_per_s, 'bytes/s')}`)}
        ${fact('Time online', `${(given.active_s / 3600).toFixed(1)} h`, 'in this run')}
      </div>
    </section>
  `;
}

const startOf = (swarm) => (swarm.start_step ? `step ${number(swarm.start_step)}` : 'the start');

function towardsEnd({ step, last_version: latest, expected_last_version: expected, time_left_s: left }) {
  const last = expected || latest;
  const time = left ? `, about ${seconds(left)} left` : '';
  return html`version ${number(step)} of ${number(last)}${time}${bar(step, last, 'Progress of the run')}`;
}

function progress(state) {
  const { training, swarm } = state.status;
  const leader = nodesOf(state).find((node) => node.leader)?.name;
  const figures = state.figures.filter((figure) => ['reward', 'eval_reward'].includes(figure.name));
  const hasTrend = training.reward_first !== training.reward_last;
  const headline = html`
    <p class="big">
      ${hasTrend ? html`<span>${reward(training.reward_first)} →</span>` : nothing}
      <strong>${reward(training.reward_last)}</strong>
    </p>
    <p class="dim">Training reward ${hasTrend ? `at ${startOf(swarm)} and` : ''} in recent steps. Higher is better.</p>
  `;
  const measured =
    ` at version ${training.eval_version}` +
    (training.eval_nodes > 1
      ? `, measured by ${training.eval_nodes} nodes, ${reward(training.eval_spread)} apart`
      : '') +
    (training.eval_unscored ? `, without ${Math.round(100 * training.eval_unscored)}% that could not be scored` : '');
  const error = training.eval_error ? ` ± ${reward(training.eval_error)}` : '';
  const isFirst = training.eval_version === String(swarm.start_step);
  const from = (before, version = '') => (isFirst || before === null ? '' : `${reward(before)}${version} → `);
  const first = from(training.eval_base, ` at version ${swarm.start_step}`);
  const isWarmStart = training.warm_start_step > 0 && training.eval_version === String(training.warm_start_step);
  const warmed = isWarmStart ? '' : from(training.eval_warm_start, ' after the warm start');
  const heldOut = `${first}${warmed}${reward(training.eval_reward)}${error}${measured}`;
  const functions = Object.entries(training.eval_functions)
    .filter(([, [now]]) => now !== null)
    .map(([name, [now, before]]) => html`<div>${name}: ${from(before)}${reward(now)}</div>`);
  const isBestShown = String(training.best_step) === training.eval_version;
  const bestScore = isBestShown ? '' : `, whose ${training.best_measure} is ${reward(training.best_score)}`;
  const best = `version ${number(training.best_step)}${bestScore}`;
  const nodes = count(swarm.num_nodes, 'node') + (leader ? `, led by ${leader}` : '');
  return html`
    <section id="progress">
      <h2>${state.recipe?.title || swarm.recipe}</h2>
      ${training.reward_last === null ? html`<p class="dim">Waiting for this recipe's first step.</p>` : headline}
      ${chart('Reward', figures, { ...runView(state), hasHeadline: true })}
      <dl>
        ${training.warm_start ? row('Warm start', warmStart(training.warm_start)) : nothing}
        ${training.last_version ? row('Progress', towardsEnd(training)) : nothing}
        ${training.eval_reward === null ? nothing : row('Held-out', [heldOut, functions])}
        ${training.best_step === null ? nothing : row('Best', best)}
        ${row('Model', state.recipe?.model?.source.replace(/^.*[:/]|(@|==).*$/g, '') ?? '-')}
        ${row('Swarm', html`<a href="#peers">${nodes}</a>`)}
        ${training.bottleneck ? row('Limited by', `${sentence(training.bottleneck)} ${sentence(training.advice)}`) : nothing}
      </dl>
    </section>
  `;
}

function warmStart({ step, num_steps: total }) {
  return total ? `step ${step} of ${total} on demonstrations` : 'The leader first trains on demonstrations.';
}

/** A prompt with its best and its worst completion. */
function example(group) {
  if (!group) return nothing;
  const ranked = group.shown.answers.toSorted((one, two) => two.reward - one.reward);
  const shown = ranked[0].reward > ranked.at(-1).reward ? [ranked[0], ranked.at(-1)] : [ranked[0]];
  const completion = (answer) => html`
    <li>
      <pre>${textOf(answer)}</pre>
      <span class="dim">
        <b>Reward ${number(answer.reward)}</b>
        ${detailOf(answer)}
      </span>
    </li>
  `;
  return html`
    <section id="example">
      <h2>A prompt that the model trained on</h2>
      ${promptOf(group.shown.prompt)}
      <ul class="completions">
        ${shown.map(completion)}
      </ul>
      <a href="#answers">More answers</a>
    </section>
  `;
}

function achievement({ status: { given }, improvement }) {
  if (!given.achievement) return nothing;
  const completion = (label, step, text, value) => html`
    <li>
      <span class="dim"><b>${label}</b>: version ${number(step)}, reward ${number(value)}</span>
      <pre>${text}</pre>
    </li>
  `;
  const comparison = (shown) => html`
    <p class="dim">
      Of ${count(shown.num_prompts, 'test task')}, this one has improved most. These are the weakest attempts.
    </p>
    ${promptOf(shown.prompt)}
    <ul class="completions">
      ${completion('Before', shown.before_step, shown.before, shown.before_reward)}
      ${completion('Now', shown.after_step, shown.after, shown.after_reward)}
    </ul>
  `;
  return html`
    <section id="achievement">
      <h2>What you have helped to achieve</h2>
      <p>${sentence(given.achievement)}</p>
      ${improvement ? comparison(improvement) : nothing}
    </section>
  `;
}

/** The held-out reward, of which the text beside it speaks; the training reward until two versions have been evaluated. */
function rewardCurve(curve) {
  const pointsOf = (values = []) => values.flatMap((value, at) => (value === null ? [] : [[curve.t[at], value]]));
  const heldOut = pointsOf(curve.eval_reward);
  return heldOut.length > 1
    ? { title: 'Reward on test tasks', points: heldOut }
    : { title: 'Training reward', points: pointsOf(smoothed(curve.reward ?? [], 0.6)) };
}

function contribution({ status: { node, given, swarm, training }, credit, recipe, curve }) {
  const trained = ({ groups, of_groups: all }) =>
    groups ? `${count(groups, 'group')}, ${percent(groups / all)} of all` : 'none';
  const outcomes = [
    [given.carried_over, 'left from before'],
    [given.screened_out, 'compared but not kept'],
    [given.waiting, 'not used yet'],
    [given.too_old, 'grew too old'],
    ...Object.entries(given.refused).map(([why, times]) => [times, `refused (${plain(why)})`]),
  ]
    .filter(([times]) => times)
    .map(([times, what]) => `${number(times)} ${what}`);
  const rewards = `Its reward was ${reward(training.reward_first)} at ${startOf(swarm)}, and is ${reward(training.reward_last)} now.`;
  const card = () =>
    poster('my-part', 'Save as a picture', {
      heading: `${node.name} helps to train a language model`,
      texts: [
        recipe?.title ?? '',
        given.achievement ? sentence(given.achievement.replace('you joined', 'I joined')) : rewards,
        `My computer generated ${percent(credit.ever.groups / credit.ever.of_groups)} of its training data.`,
      ],
      curve: rewardCurve(curve),
      footer: recipe?.page ? `Join the p2prl swarm ${swarm.recipe}: ${recipe.page}` : `The p2prl swarm ${swarm.recipe}`,
    });
  return html`
    <section id="gave">
      <h2>Your contribution</h2>
      <dl>
        ${given.share === null ? nothing : row('Your part', `${percent(given.share)} of the recent training data`)}
        ${credit ? [row('Used today', trained(credit.today)), row('Used in all', trained(credit.ever))] : nothing}
        ${row('Since this start', [`${count(given.groups, 'group')} generated`, ...outcomes].join(', '))}
        ${row('Sent', `${bytes(given.sent_bytes)} since this start`)}
      </dl>
      <p class="dim about">
        A group is several rollouts: the model's attempts at one prompt. ${given.screened_out ? SCREENING : nothing}
        ${credit?.ever.groups ? card() : nothing}
      </p>
    </section>
  `;
}

function otherSwarm(state, { send, show }) {
  const { swarms, found, commands, status } = state;
  const isSearching = Boolean(commands.search?.isPending);
  const search = async () => show({ found: await send('search') });
  const hasAgreed = !['off', 'undecided'].includes(status.swarm.ipfs);
  const join = (event) => {
    event.preventDefault();
    send('join', { swarm: event.target.elements.swarm.value });
  };
  return html`
    <section id="swarm">
      <h2>Another swarm</h2>
      <form @submit=${join}>
        <input name="swarm" required list="known" aria-label="Swarm" placeholder="its invite or name" />
        <datalist id="known">${options(swarms.map(({ name, task }) => [name, task]))}</datalist>
        <button>Join it instead</button>
        <button id="leave" type="button" class="bad" @click=${() => confirm(leaving(status.node)) && send('stop')}>
          Leave this swarm
        </button>
      </form>
      ${outcome(state, 'join')}${outcome(state, 'stop')}
      <p>
        <button
          id="search"
          ?disabled=${isSearching}
          @click=${() => (hasAgreed || confirm(ipfsQuestion(status.node))) && search()}
        >
          Search for public swarms
        </button>
      </p>
      ${isSearching ? html`<p class="dim">Searching the IPFS network, for at most a minute.</p>` : [outcome(state, 'search'), foundSwarms(found, send)]}
    </section>
  `;
}

function foundSwarms(found, send) {
  if (!found) return nothing;
  if (!found.length) return html`<p class="dim">No public swarm is online.</p>`;
  return found.map(
    ({ name, task, state }) => html`
      <p class="found">
        <button @click=${() => send('join', { swarm: name })}>Join</button>
        <b>${name}</b> ${task} <span class="dim">${state}</span>
      </p>
    `,
  );
}
