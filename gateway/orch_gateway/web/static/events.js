// What has happened. `EventList` takes `{events, limit}`, with the newest event first.
export const Events = () => null;
export const EventList = () => null;
export const RecentEvents = () => null;
