// Line icons, each drawn as one path on a grid of 24 by 24 units.

import { svg } from './dom.js';

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const box = (x, y, width, height) => `M${x + 2} ${y}h${width - 4}q2 0 2 2v${height - 4}q0 2-2 2h${4 - width}q-2 0-2-2v${4 - height}q0-2 2-2`;
const RING = circle(12, 12, 9);

const PATHS = {
  overview: box(3, 3, 7, 10) + box(14, 3, 7, 6) + box(3, 17, 7, 4) + box(14, 13, 7, 8),
  topic: 'M12 3l9 4.5-9 4.5-9-4.5zM3 12l9 4.5 9-4.5M3 16.5l9 4.5 9-4.5',
  group: `${circle(9, 8, 3.5)}M2.5 20c0-7.5 13-7.5 13 0M16 4.7c3.3 1 3.3 5.6 0 6.6M18 14.8q3.5 1.4 3.5 5.2`,
  message: `${box(3, 5, 18, 14)}M3.5 7l8.5 6.5L20.5 7`,
  'dead-letter': 'M12 19H5q-2 0-2-2V7q0-2 2-2h14q2 0 2 2v5M3.5 7l8.5 6.5L20.5 7M16 16l5 5M21 16l-5 5',
  clock: `${RING}M12 7v5l3.5 2`,
  node: `${box(3, 4, 18, 7)}${box(3, 14, 18, 7)}M7 7.5h.1M7 17.5h.1`,
  'name-server': `${RING}M15.5 8.5l-2 5-5 2 2-5z`,
  client: 'M9 3v4M15 3v4M6 7h12v4c0 7.5-12 7.5-12 0zM12 17v4',
  settings: `M3 7h9M18 7h3M3 17h3M12 17h9${circle(15, 7, 3)}${circle(9, 17, 3)}`,
  user: `${circle(12, 8, 4)}M4.5 21c0-8 15-8 15 0`,
  team: `${box(9, 3, 6, 6)}${box(3, 15, 6, 6)}${box(15, 15, 6, 6)}M12 9v3M6 15v-3h12v3`,
  audit: `${box(5, 3, 14, 18)}M9 8h6M9 12h6M9 16h3`,
  code: 'M8 7l-5 5 5 5M16 7l5 5-5 5M13.5 5l-3 14',
  search: `${circle(10.5, 10.5, 6.5)}M15.5 15.5L21 21`,
  plus: 'M12 5v14M5 12h14',
  edit: 'M4 20l1-5L16 4l4 4L9 19zM13.5 6.5l4 4',
  trash: 'M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5',
  send: 'M21 3L3 10l7.5 3.5L14 21zM21 3L10.5 13.5',
  play: 'M7 4.5v15L19 12z',
  pause: 'M8 5v14M16 5v14',
  refresh: 'M20 13a8 8 0 1 1-2.3-6.7L20 9M20 4v5h-5',
  redo: 'M9 4L4 9l5 5M4 9h10c8 0 8 11 0 11h-3',
  copy: `${box(9, 9, 12, 12)}M5 15q-2 0-2-2V5q0-2 2-2h8q2 0 2 2`,
  check: 'M5 12.5l4.5 4.5L19 7',
  ok: `${RING}M8 12.5l3 3 5-6`,
  close: 'M6 6l12 12M18 6L6 18',
  info: `${RING}M12 11v5.5M12 7.5v.1`,
  warning: 'M12 3.5L2.5 20h19zM12 10v4M12 17v.1',
  error: `${RING}M9 9l6 6M15 9l-6 6`,
  'chevron-left': 'M15 6l-6 6 6 6',
  'chevron-right': 'M9 6l6 6-6 6',
  'chevron-down': 'M6 9l6 6 6-6',
  sort: 'M8 9.5l4-4 4 4M8 14.5l4 4 4-4',
  ascending: 'M12 19V5M7 10l5-5 5 5',
  descending: 'M12 5v14M7 14l5 5 5-5',
  download: 'M12 4v11M7 10.5l5 5 5-5M4 20h16',
  filter: 'M4 6h16M7 12h10M10 18h4',
  external: 'M14 4h6v6M20 4l-9 9M18 14v6H4V6h6',
  inbox: 'M3 13l3-8h12l3 8v6H3zM3 13h5l1.5 3h5l1.5-3h5',
  leader: 'M5 21V4M5 4h14l-3 4.5 3 4.5H5',
  more: circle(5, 12, 0.8) + circle(12, 12, 0.8) + circle(19, 12, 0.8),
  menu: 'M4 6h16M4 12h16M4 18h16',
  theme: 'M20 14.5A8.5 8.5 0 1 1 9.5 4c-2 7 3.5 12.5 10.5 10.5z',
  'sign-out': 'M10 4H5v16h5M10 12h11M17 8l4 4-4 4',
};

/** Creates a decorative icon in the current text color. */
export const icon = (name) => svg('svg', { class: 'icon', viewBox: '0 0 24 24', 'aria-hidden': 'true' }, svg('path', { d: PATHS[name] }));
