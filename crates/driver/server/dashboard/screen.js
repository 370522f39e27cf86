// A terminal's screen: the part of xterm's control sequences that shells, pagers and editors use. It knows no DOM.
// Source: https://invisible-island.net/xterm/ctlseqs/ctlseqs.html

/** A control sequence, a string such as a title, a short escape sequence, or one character. */
const TOKEN = /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b[\]P^_][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b(?![[\]P^_])([ -/]*[0-~])|([^\x1b])/uy;
/** The start of a sequence whose end has not arrived. */
const UNFINISHED = /\x1b(?:\[[0-?]*[ -/]*|[\]P^_][^\x07\x1b]*\x1b?|[ -/]*)$/y;
const SEQUENCE_MAX = 4096;
const WIDE = /[\u1100-\u115f\u2e80-\ua4cf\uac00-\ud7a3\uf900-\ufaff\uff01-\uff60\p{Emoji_Presentation}]/u;
const COLORS = [
  '#1c2326', '#ee8277', '#7cc796', '#e3bd6d', '#7fb0e8', '#c99be0', '#6fc9c4', '#d5dbdb',
  '#77858a', '#ffa198', '#9de2b4', '#f5d68f', '#a3c9f5', '#dfb9f2', '#96e3df', '#ffffff',
];
const STYLES = {
  1: { bold: true }, 3: { italic: true }, 4: { underline: true }, 7: { inverse: true },
  22: { bold: false }, 23: { italic: false }, 24: { underline: false }, 27: { inverse: false },
  39: { color: null }, 49: { background: null },
};
export const HISTORY_MAX = 2000;

const clamp = (value, least, most) => Math.max(least, Math.min(most, value));

function palette(index) {
  if (index < 16) return COLORS[index];
  if (index >= 232) return `rgb(${Array(3).fill(8 + (index - 232) * 10)})`;
  return `rgb(${[36, 6, 1].map((size) => Math.floor((index - 16) / size) % 6).map((level) => level && 55 + level * 40)})`;
}

export class Screen {
  /** Rows of cells, each `{ text, style }`. */
  lines = [];
  /** The rows that left the top since the reader last emptied this array. */
  history = [];
  /** The private modes that are on: 1 application cursor keys, 7 wrapping, 25 visible cursor, 2004 bracketed paste. */
  modes = new Set([7, 25]);
  x = 0;
  y = 0;
  #style = {};
  #saved = [0, 0, {}];
  /** The normal screen, while the alternate one is shown. */
  #normal = null;
  #top = 0;
  #bottom = 0;
  #rest = '';

  /** `reply` sends the terminal's answers to the program. */
  constructor(width, height, reply) {
    this.reply = reply;
    this.resize(width, height);
  }

  resize(width, height) {
    Object.assign(this, { width, height });
    for (; this.y >= height; this.y--) this.#remember(this.lines.shift());
    this.lines = Array.from({ length: height }, (_, y) => [...(this.lines[y] ?? []), ...this.#blanks(width)].slice(0, width));
    [this.#top, this.#bottom] = [0, height - 1];
    this.#move(this.x, this.y);
  }

  write(piece) {
    const text = this.#rest + piece;
    let at = 0;
    while (at < text.length) {
      TOKEN.lastIndex = UNFINISHED.lastIndex = at;
      const [token, parameters, command, escape, character] = TOKEN.exec(text) ?? [];
      if (!token && text.length - at < SEQUENCE_MAX && UNFINISHED.test(text)) break;
      at += token?.length ?? 1;
      if (command) this.#sequence(command, parameters);
      else if (escape) this.#escape(escape);
      else if (character) this.#character(character);
    }
    this.#rest = text.slice(at);
  }

  #blanks(count) {
    return Array(count).fill({ text: ' ', style: { background: this.#style.background } });
  }

  #move(x, y) {
    [this.x, this.y] = [clamp(x, 0, this.width - 1), clamp(y, 0, this.height - 1)];
  }

  #remember(line) {
    if (!this.#normal && this.history.push(line) > HISTORY_MAX) this.history.shift();
  }

  /** Moves the rows from `top` to the region's end up, or down for a negative count. */
  #scroll(count, top = this.#top) {
    if (top < this.#top || top > this.#bottom) return;
    for (let left = Math.min(Math.abs(count), this.height); left > 0; left--) {
      this.lines.splice(count > 0 ? top : this.#bottom, 1);
      this.lines.splice(count > 0 ? this.#bottom : top, 0, this.#blanks(this.width));
    }
  }

  #lineFeed() {
    if (this.y !== this.#bottom) return this.#move(this.x, this.y + 1);
    if (this.#top === 0) this.#remember(this.lines[0]);
    this.#scroll(1);
  }

  #character(text) {
    if (text === '\r') this.x = 0;
    else if ('\n\v\f'.includes(text)) this.#lineFeed();
    else if (text === '\b') this.#move(Math.min(this.x, this.width - 1) - 1, this.y);
    else if (text === '\t') this.#move((this.x | 7) + 1, this.y);
    else if (/\p{M}/u.test(text)) this.#combine(text);
    else if (!/\p{Cc}/u.test(text)) this.#print(WIDE.test(text) ? [text, ''] : [text]);
  }

  #combine(mark) {
    const cell = this.lines[this.y][this.x - 1];
    if (cell?.text.length < 8) this.lines[this.y][this.x - 1] = { ...cell, text: cell.text + mark };
  }

  /** The cursor may rest behind the last column: only the next character wraps. */
  #print(cells) {
    if (this.x + cells.length > this.width) {
      if (this.modes.has(7)) this.#escape('E');
      else this.x = this.width - cells.length;
    }
    for (const text of cells) this.lines[this.y][this.x++] = { text, style: this.#style };
  }

  #escape(name) {
    switch (name) {
      case '7':
        this.#saved = [this.x, this.y, this.#style];
        break;
      case '8':
        this.#style = this.#saved[2];
        return this.#move(...this.#saved);
      case 'E':
        this.x = 0;
        return this.#lineFeed();
      case 'D': return this.#lineFeed();
      case 'M': return this.y === this.#top ? this.#scroll(-1) : this.#move(this.x, this.y - 1);
      case 'c':
        [this.lines, this.modes, this.#style, this.#normal, this.x, this.y] = [[], new Set([7, 25]), {}, null, 0, 0];
        return this.resize(this.width, this.height);
    }
  }

  #sequence(command, parameters) {
    const numbers = parameters.replace('?', '').split(';').map((text) => Math.min(parseInt(text, 10) || 0, 9999));
    if (parameters[0] === '?' && 'hl'.includes(command)) return numbers.forEach((mode) => this.#mode(mode, command === 'h'));
    if (/^[<-?]/.test(parameters)) return;
    const [first, second] = numbers;
    const { y, width, height } = this;
    const [count, x, line] = [first || 1, Math.min(this.x, width - 1), this.lines[y]];
    const blanks = this.#blanks(Math.min(count, width - x));
    switch (command) {
      case 'A': return this.#move(x, y - count);
      case 'B': return this.#move(x, y + count);
      case 'C': return this.#move(x + count, y);
      case 'D': return this.#move(x - count, y);
      case 'E': return this.#move(0, y + count);
      case 'F': return this.#move(0, y - count);
      case 'G': return this.#move(count - 1, y);
      case 'd': return this.#move(x, count - 1);
      case 'H':
      case 'f': return this.#move((second || 1) - 1, count - 1);
      case 'J':
        if (first > 2) return;
        this.lines.slice(first ? 0 : y + 1, first === 1 ? y : height).forEach((other) => other.fill(blanks[0]));
        return this.#sequence('K', parameters);
      case 'K': return line.fill(blanks[0], first ? 0 : x, first === 1 ? x + 1 : width);
      case 'X': return line.fill(blanks[0], x, x + count);
      case 'P':
        line.splice(x, count);
        return line.push(...blanks);
      case '@':
        line.splice(x, 0, ...blanks);
        return line.splice(width);
      case 'L': return this.#scroll(-count, y);
      case 'M': return this.#scroll(count, y);
      case 'S': return this.#scroll(count);
      case 'T': return this.#scroll(-count);
      case 'b': return blanks.forEach(() => this.#print([line[x - 1]?.text ?? ' ']));
      case 'c': return this.reply('\x1b[?1;2c');
      case 'm': return this.#restyle(numbers);
      case 'n': return first === 6 && this.reply(`\x1b[${y + 1};${x + 1}R`);
      case 'r':
        this.#bottom = Math.min(second || height, height) - 1;
        this.#top = Math.min(count - 1, this.#bottom);
        return this.#move(0, 0);
      case 's': return this.#escape('7');
      case 'u': return this.#escape('8');
    }
  }

  #mode(mode, isOn) {
    if (isOn) this.modes.add(mode);
    else this.modes.delete(mode);
    if (![47, 1047, 1049].includes(mode) || isOn === Boolean(this.#normal)) return;
    const { lines, x, y } = this;
    Object.assign(this, this.#normal ?? { lines: [] });
    this.#normal = isOn ? { lines, x, y } : null;
    this.resize(this.width, this.height);
  }

  #restyle(codes) {
    while (codes.length) {
      const code = codes.shift();
      const style = code ? { ...this.#style, ...STYLES[code] } : {};
      const field = { 3: 'color', 4: 'background', 9: 'color', 10: 'background' }[Math.floor(code / 10)];
      if (code === 38 || code === 48) style[field] = codes.shift() === 5 ? palette(codes.shift()) : `rgb(${codes.splice(0, 3)})`;
      else if (field && code % 10 < 8) style[field] = COLORS[(code % 10) + (code >= 90 ? 8 : 0)];
      this.#style = style;
    }
  }
}
